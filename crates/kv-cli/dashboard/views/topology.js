// The cluster topology, with each shard drawn as a tree. Large clusters show only unhealthy or selected shards.

import { action } from "../actions.js";
import { h } from "../dom.js";
import { brief, bytes, compact, count, number, percent, slotCount, statusDuration, sum } from "../format.js";
import { isDown, NEARLY_FULL, nodeLevel, shardState } from "../health.js";
import { answers, state, update } from "../store.js";
import { badge, empty, facts, gaps, message, meter, note, panel, shardField, symbol, table } from "../widgets.js";

/** Maximum number of shards drawn as trees. */
const TREES = 12;

/** Maximum number of Kubernetes nodes listed. */
const MACHINES = 50;

/** A replica's read weight, shown as a range if the proxies disagree. @param {string} name */
function weight(name) {
  const all = answers("proxies").flatMap(({ answer }) => answer.weights[name] ?? []);
  all.sort((a, b) => a.percent - b.percent);
  const [least, most] = [all[0], all.at(-1)];
  if (!least || !most) return undefined;
  const range = least.percent === most.percent ? "" : `${least.percent}–`;
  return `read weight ${range}${most.percent}%${least.reason === "InSync" ? "" : ` (${least.reason})`}`;
}

/** @param {KvNode} node */
function lag({ lagBytes, lag: time, state: health }) {
  if (lagBytes === undefined || health === "Down") return undefined;
  return lagBytes === 0 ? "no lag" : `lag ${bytes(lagBytes)}${time ? `, ${statusDuration(time)}` : ""}`;
}

/** @param {Cluster} cluster @param {Shard} shard @param {KvNode} node */
function box(cluster, shard, node) {
  const { machine, zone, restarts, port } = cluster.processes[node.name] ?? {};
  const isAsleep = cluster.state === "Hibernated";
  const level = isAsleep ? "idle" : nodeLevel(node);
  const copying = [lag(node), cluster.readsFrom !== "Master" && weight(node.name)];
  const place = [machine, zone, port && `port ${port}`, restarts && count(restarts, "restart")];
  const mayLead = node.role === "Replica" && node.state === "Ready";
  const look = { class: "quiet", "aria-label": `Switch over to ${node.name}` };
  return h(
    "div.node",
    { class: `${level} ${node.role === "Master" ? "master" : ""}`, "data-node": node.name },
    h(
      "div.line",
      {},
      h("span", {}, h("span.name", {}, node.name), " ", h("span.role", {}, node.role ?? "No role")),
      badge({ word: isAsleep ? "Stopped" : node.state, level }),
    ),
    facts(copying),
    h(
      "div.line.wrap",
      {},
      facts(place) || h("span"),
      mayLead && action(cluster, "Switch over", { kind: "switchover", shard: shard.index, to: node.name }, look),
    ),
    node.problem && h("p.problem", { title: node.problem }, message(brief(node.problem))),
  );
}

/** The replication tree, rooted at the master. Nodes without a known upstream are shown separately.
 * @param {Cluster} cluster @param {Shard} shard */
function tree(cluster, shard) {
  const nodes = shard.nodes ?? [];
  const left = new Set(nodes);
  /** @param {KvNode} node @returns {Content} */
  const branch = (node) => {
    if (!left.delete(node)) return undefined;
    const fed = nodes.filter((other) => other.parent === node.name).map(branch);
    return h("li", {}, box(cluster, shard, node), fed.length > 0 && h("ul", {}, fed));
  };
  const masters = nodes.filter((node) => node.name === shard.master);
  return h("ul.tree", {}, [...masters, ...nodes.filter((node) => !node.parent), ...nodes].map(branch));
}

/** @param {Cluster} cluster @param {Shard} shard */
function card(cluster, shard) {
  // The status reports zero usage for an unresponsive master.
  const [usage, source] = [shard.usage?.usedBytes ? shard.usage : undefined, shard.source];
  const share = usage?.maxBytes ? usage.usedBytes / usage.maxBytes : undefined;
  const size = [
    count(slotCount(shard.slots), "slot"),
    usage && `${compact(usage.keys)} ${usage.keys === 1 ? "key" : "keys"}`,
    usage && !isDown(shard) && `${compact(usage.commandsPerSecond)} commands/s`,
  ];
  const memory = usage?.maxBytes
    ? `${bytes(usage.usedBytes)} of ${bytes(usage.maxBytes)}`
    : bytes(usage?.usedBytes ?? 0);
  const isLeaving = shard.index >= (cluster.targetShards ?? Number.POSITIVE_INFINITY);
  return h(
    "article.panel.shard",
    { "aria-label": `Shard ${shard.index}` },
    h(
      "header",
      {},
      h("h3", {}, `Shard ${shard.index}`, isLeaving && h("span.note", {}, " is being removed")),
      cluster.state !== "Hibernated" && badge(shardState(shard)),
    ),
    facts(size),
    usage &&
      h(
        "div.line",
        {},
        share !== undefined && meter(share, share >= NEARLY_FULL ? "warn" : undefined),
        note(cluster.hasTiering ? `${memory} including disk` : share === undefined ? `${memory} of memory` : memory),
      ),
    source && note(`Replicating from ${source.address}${source.problem ? `: ${source.problem}` : ""}`),
    tree(cluster, shard),
    !shard.nodes?.length &&
      note(`Node details are omitted from the status of large clusters. Master: ${shard.master ?? "none"}`),
  );
}

/** @param {number | undefined} index */
function open(index) {
  state.shown.opened = index;
}

/** A tile for each shard. The input next to the title provides keyboard access. @param {Cluster} cluster */
function tiles(cluster) {
  const states = cluster.shards.map((shard) => ({ index: shard.index, ...shardState(shard) }));
  const tile = (/** @type {(typeof states)[number]} */ { index, word, level }) =>
    h(
      "span.tile",
      {
        class: `${level} ${index === state.shown.opened ? "opened" : ""}`,
        title: `Shard ${index}: ${word}`,
        on: { click: () => update(() => open(index)) },
      },
      level !== "good" && symbol(level),
    );
  const kinds = new Map(states.map(({ word, level }) => [word, level]));
  const legend = [...kinds].map(([word, level]) =>
    badge({ word: `${number(states.filter((one) => one.word === word).length)} ${word}`, level }),
  );
  return panel(
    count(states.length, "shard"),
    shardField(cluster, state.shown.opened, "open", open),
    h("div.badges", {}, legend),
    h("div.tiles", { "aria-hidden": "true" }, states.map(tile)),
  );
}

/** @param {Cluster} cluster */
export function topology(cluster) {
  const { shards } = cluster;
  if (shards.length === 0) return empty("No shard has started yet.");
  const cards = (/** @type {Shard[]} */ some) =>
    h(
      "div.shards",
      {},
      some.map((shard) => card(cluster, shard)),
    );
  const missing = cluster.readsFrom !== "Master" && gaps("proxies");
  if (shards.length <= TREES) return [cards(shards), missing];
  const opened = shards.filter((shard) => shard.index === state.shown.opened);
  const unwell = ["bad", "warn", "busy"].flatMap((level) =>
    shards.filter((shard) => shardState(shard).level === level),
  );
  const shown = [...new Set([...opened, ...unwell])];
  const more =
    shown.length > TREES && note(`And ${count(shown.length - TREES, "more shard")}. Click a tile to open one.`);
  return [tiles(cluster), cards(shown.length > 0 ? shown.slice(0, TREES) : shards.slice(0, 2)), more, missing];
}

/** The nodes on each Kubernetes node, which shows the impact of losing it. @param {Cluster} cluster */
export function machines(cluster) {
  /** @type {Map<string, {zone: string, nodes: KvNode[]}>} */
  const all = new Map();
  // The status of a large cluster does not list all nodes.
  const listed = new Map(cluster.shards.flatMap((shard) => shard.nodes ?? []).map((node) => [node.name, node]));
  const leaders = new Set(cluster.shards.map((shard) => shard.master));
  for (const [name, { machine, zone }] of Object.entries(cluster.processes)) {
    if (!machine || !/^-\d+-\d+$/.test(name.slice(cluster.name.length))) continue;
    const node = listed.get(name) ?? { name, state: "Unknown" };
    const known = all.get(machine) ?? { zone: zone ?? "–", nodes: [] };
    known.nodes.push(node);
    all.set(machine, known);
  }
  if (all.size === 0) return undefined;
  const total = sum([...all.values()], ({ nodes }) => nodes.length);
  const rows = [...all].map(([machine, { zone, nodes }]) => {
    const masters = nodes.filter((node) => leaders.has(node.name)).length;
    return {
      machine,
      zone,
      masters,
      nodes: nodes.length,
      isKnown: nodes.every((node) => node.state !== "Unknown"),
      down: nodes.filter((node) => nodeLevel(node) === "bad").length,
    };
  });
  rows.sort((a, b) => b.down - a.down || `${a.zone} ${a.machine}`.localeCompare(`${b.zone} ${b.machine}`));
  const cells = rows
    .slice(0, MACHINES)
    .map(({ machine, zone, masters, nodes, down, isKnown }) => [
      h("span.name", {}, machine),
      zone,
      number(masters),
      number(nodes - masters),
      percent(nodes / total),
      down > 0
        ? badge({ word: `${isKnown ? "" : "At least "}${down} of ${nodes} down`, level: "bad" })
        : badge(isKnown ? { word: "None down", level: "good" } : { word: "Not listed", level: "idle" }),
    ]);
  const more = rows.length > MACHINES && note(`${MACHINES} of ${number(rows.length)}`);
  return panel("Hosts and zones", more, table(["Host", "Zone", ">Masters", ">Replicas", ">Share", "Nodes"], cells));
}
