// Load charts, and breakdowns by command and by node.

import { chart } from "../chart.js";
import { h } from "../dom.js";
import { bytes, compact, duration, number, percent, sum } from "../format.js";
import { percentile } from "../samples.js";
import { state } from "../store.js";
import { empty, fromNodes, note, panel, table } from "../widgets.js";
import { proxyLoad } from "./proxies.js";

/** @typedef {ReturnType<import("../samples.js").Samples["nodes"]>} Nodes */
/** @typedef {Parameters<typeof chart>[1]} Chart */

/** Maximum number of commands in the table. */
const COMMANDS = 15;

/** @type {Chart[]} */
const CHARTS = [
  {
    title: "Requests per second",
    series: [
      ["requests", "Masters"],
      ["replicaReads", "Replica reads"],
      ["errors", "Node errors, redirects"],
    ],
    format: compact,
  },
  {
    title: "Command latency on masters",
    series: [
      ["p99", "p99"],
      ["p50", "Median"],
    ],
    format: duration,
    least: 0.01,
  },
  {
    title: "Master memory",
    series: [
      ["used", "Used"],
      ["maxmemory", "maxmemory"],
    ],
    format: bytes,
    base: 1024,
  },
  { title: "Hit rate", series: [["hitRate", "Keys found"]], format: percent, least: 1 },
  {
    title: "Keys removed per second",
    series: [
      ["evicted", "Evicted"],
      ["expired", "Expired"],
    ],
    format: compact,
  },
  {
    title: "Connections",
    series: [
      ["clients", "All"],
      ["blocked", "Blocked"],
    ],
    format: compact,
  },
];

/** For nodes that keep values on disk. @type {Chart[]} */
const TIERING_CHARTS = [
  {
    title: "In memory and on disk",
    series: [
      ["used", "Memory"],
      ["onDisk", "Disk"],
    ],
    format: bytes,
    base: 1024,
  },
  { title: "Served from memory", series: [["memoryHitRate", "Share of reads"]], format: percent, least: 1 },
  {
    title: "Waiting for the disk",
    series: [
      ["diskReads", "Reads/s"],
      ["waiting", "Clients"],
    ],
    format: compact,
  },
];

/** @type {Chart} */
const ESTIMATES_CHART = {
  title: "Estimated hit rate with another maxmemory",
  series: [
    ["hitRateAt4x", "Four times"],
    ["hitRateAt2x", "Twice"],
    ["hitRateAtHalf", "Half"],
  ],
  format: percent,
  least: 1,
};

/** @param {number} used @param {number} limit */
const within = (used = 0, limit = 0) => bytes(used) + (limit > 0 ? ` of ${bytes(limit)}` : "");

/** @param {Nodes} nodes */
function commands(nodes) {
  const all = nodes.filter((node) => node.isMaster).flatMap((node) => node.commands);
  const rows = [...new Set(all.map(({ name }) => name))].map((name) => {
    const own = all.filter((command) => command.name === name);
    const [calls, errors] = [sum(own, (one) => one.calls), sum(own, (one) => one.errors)];
    return { name, calls, errors, micros: sum(own, (one) => one.micros), p99: percentile(own, 0.99) };
  });
  const used = rows.filter(({ calls, errors }) => calls + errors > 0).sort((a, b) => b.calls - a.calls);
  const cells = used
    .slice(0, COMMANDS)
    .map(({ name, calls, errors, micros, p99 }) => [
      h("span.name", {}, name.replace("|", " ").toUpperCase()),
      compact(calls),
      compact(errors),
      micros > 0 && calls > 0 ? duration(micros / calls / 1000) : "–",
      p99 ? duration(p99) : "–",
    ]);
  const headings = ["Command", ">Calls/s", ">Errors, redirects/s", ">Mean", ">p99"];
  return panel(
    "Commands on masters",
    undefined,
    cells.length > 0 ? table(headings, cells) : empty("No client commands."),
  );
}

/** @param {Nodes} nodes */
function byNode(nodes) {
  const rows = nodes.map(({ name, isMaster, levels, commands: own }) => [
    h("span.name", {}, name),
    isMaster ? "Master" : "Replica",
    compact(sum(own, (command) => command.calls)),
    within(levels.used_memory, levels.maxmemory),
    number(levels.connected_clients ?? 0),
  ]);
  return panel("Nodes", undefined, table(["Node", "Role", ">Commands/s", ">Memory", ">Connections"], rows));
}

/** @param {Nodes} nodes */
function onDisk(nodes) {
  const rows = nodes.map(({ name, levels, rates }) => [
    h("span.name", {}, name),
    number(levels.tiering_cold_keys ?? 0),
    bytes(levels.tiering_cold_bytes ?? 0),
    within(levels.tiering_disk_bytes, levels.tiering_disk_limit_bytes),
    compact(rates.tiering_reads ?? 0),
    number(levels.tiering_waiting_clients ?? 0),
  ]);
  return panel(
    "Values on disk",
    undefined,
    table(["Node", ">Keys", ">Values", ">Files", ">Reads/s", ">Waiting clients"], rows),
  );
}

/** @type {View} */
export const load = {
  title: "Load",
  topics: (cluster) => (cluster.proxy ? ["load", "proxies"] : ["load"]),
  render: (cluster) =>
    fromNodes(cluster, "load", () => {
      const { samples } = state.shown;
      const nodes = samples.nodes(cluster).sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
      const tiered = nodes.filter((node) => node.levels.tiering_enabled);
      const isCache = nodes.some((node) => "kv_estimated_hits_2x" in node.levels);
      const charts = [...CHARTS, ...(isCache ? [ESTIMATES_CHART] : []), ...(tiered.length > 0 ? TIERING_CHARTS : [])];
      return [
        h("div.stack", {}, cluster.proxy && [proxyLoad(), h("h2", {}, "At the nodes")]),
        h(
          "div.charts",
          {},
          charts.map((one) => chart(samples.points, one)),
        ),
        note(
          "Charts start when you open this view, and show up to 15 minutes. Authentication and monitoring commands, such as INFO, are excluded.",
        ),
        nodes.length > 0 && h("div.halves", {}, commands(nodes), byNode(nodes)),
        tiered.length > 0 && onDisk(tiered),
      ];
    }),
};
