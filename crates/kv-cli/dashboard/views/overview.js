// One cluster at a glance: key figures, topology, next steps and the last failover.

import { action } from "../actions.js";
import { h } from "../dom.js";
import { age, brief, bytes, compact, count, sum } from "../format.js";
import { condition } from "../health.js";
import { badge, facts, figures, message, note, panel, symbol, unbroken } from "../widgets.js";
import { headline, loss, timeline } from "./failovers.js";
import { progress } from "./slots.js";
import { machines, topology } from "./topology.js";

/** Conditions that block progress or need attention.
 * @type {[type: string, status: string][]} */
const REMARKS = [
  ["Paused", "True"],
  ["Hibernated", "True"],
  ["Adopting", "True"],
  ["Restored", "False"],
  ["Rebalancing", "False"],
  ["UpToDate", "False"],
  ["Spread", "False"],
  ["Secure", "False"],
  ["Shardable", "False"],
  ["UnusedVolumes", "True"],
];

/** @param {Level} level @param {Content[]} content */
const step = (level, ...content) => h("li", {}, symbol(level), h("div", {}, content));

/** Splits a planner message into steps, each with the shards that it applies to. @param {string} planned */
function stepsIn(planned) {
  /** @type {Map<string, string[]>} */
  const steps = new Map();
  for (const part of planned ? planned.split(/; (?=shard \d+: |and \d+ more shards)/) : []) {
    const [, shard, text = part] = /^shard (\d+): (.*)/s.exec(part) ?? [];
    steps.set(text, [...(steps.get(text) ?? []), ...(shard ? [shard] : [])]);
  }
  return steps;
}

/** @param {string[]} shards */
const subject = (shards) => (shards.length > 0 ? `Shard${shards.length > 1 ? "s" : ""} ${shards.join(", ")}: ` : "");

/** The planner's step for each shard, and what it waits for. @param {Cluster} cluster */
function next(cluster) {
  const planned = condition(cluster, "Progressing", "True")?.message ?? "";
  const steps = stepsIn(planned);
  const isNew = (/** @type {string} */ text) =>
    !planned.includes(text) && ![...steps.keys()].some((it) => text.endsWith(it));
  const remarks = REMARKS.flatMap(([type, status]) => condition(cluster, type, status)?.message ?? []);
  const wishes = Object.entries(cluster.wishes).map(([shard, node]) => {
    const cancel = action(cluster, "Cancel", { kind: "cancelSwitchover", shard: Number(shard) }, { class: "quiet" });
    return step("busy", `Shard ${shard}: switchover to ${node} requested `, cancel);
  });
  const all = [
    ...(cluster.isOutdated ? [step("busy", "The operator has not processed the latest spec change yet")] : []),
    ...[...steps].map(([text, shards]) => step("busy", message(subject(shards) + brief(text)))),
    ...wishes,
    ...[...new Set(remarks)].filter(isNew).map((text) => step("warn", message(text))),
  ];
  const isWell = cluster.state === "Ready" && cluster.caveats.length === 0;
  const rest = isWell
    ? step("good", "None: the cluster matches its spec.")
    : step("idle", "No known next step. See the message above.");
  return panel(
    "Next steps",
    undefined,
    h("ul.steps", {}, all.length > 0 ? all : rest),
    progress(cluster),
    cluster.advice.map((text) => note(message(text))),
  );
}

/** @param {Cluster} cluster */
function lastFailover({ id, failovers: [last] }) {
  if (!last) return undefined;
  return panel(
    "Last master change",
    h("a", { href: `#/${id}/failovers` }, `${age(last.detected)} ago`),
    h("p", {}, h("strong", {}, unbroken(headline(last))), unbroken(`, because ${brief(last.message)}.`)),
    timeline(last),
    loss(last),
  );
}

/** @param {Cluster} cluster */
function proxies(cluster) {
  const { proxy, readsFrom, processes } = cluster;
  if (!proxy) return undefined;
  const row = (/** @type {ProxyInstance} */ { name, ready, clients, problem }) => {
    const about = [clients !== undefined && count(clients, "client"), processes[name]?.machine, processes[name]?.zone];
    const health = badge(ready && !problem ? { word: "Ready", level: "good" } : { word: "Not ready", level: "bad" });
    return h(
      "li",
      {},
      h("div.line", {}, h("span.name", {}, name), health),
      facts(about),
      problem && h("p.problem", {}, message(problem)),
    );
  };
  const reads =
    readsFrom === "Master" ? "Masters serve all reads." : "Reads are distributed across replicas by weight.";
  const traffic = condition(cluster, "ClientErrors", "False");
  return panel(
    "Proxies",
    h("code", {}, proxy.address),
    h("ul.rows", {}, proxy.instances?.map(row)),
    traffic && note(message(`${traffic.message}.`)),
    note(reads),
  );
}

/** This site's role, replication lag and receipts. While the sites are out of sync, the banner shows these instead.
 * @param {Cluster} cluster */
function sites(cluster) {
  const told = condition(cluster, "SitesInSync", "True");
  if (!told) return undefined;
  const lines = told.message.split("; ").map((text) => h("li", {}, message(text)));
  return panel("Sites", badge({ word: "In sync", level: "good" }), h("ul.rows", {}, lines));
}

/** @type {View} */
export const overview = {
  title: "Overview",
  topics: (cluster) => (cluster.proxy && cluster.readsFrom !== "Master" ? ["proxies"] : []),
  render(cluster) {
    const most = sum(cluster.shards, (shard) => shard.usage?.maxBytes);
    const numbers = figures([
      ["Writable shards", cluster.masters || "–"],
      ["Nodes ready / desired", cluster.ready || "–"],
      ["Keys", compact(cluster.keys)],
      [
        cluster.hasTiering ? "Memory and disk" : "Memory",
        bytes(cluster.usedBytes),
        most > 0 ? `of ${bytes(most)}` : "",
      ],
      ["Commands/s on masters", compact(cluster.commandsPerSecond)],
    ]);
    const side = h("div.stack.side", {}, next(cluster), sites(cluster), lastFailover(cluster), proxies(cluster));
    return [
      h("div.panel", {}, numbers),
      h("div.columns", {}, side, h("div.stack", {}, topology(cluster), machines(cluster))),
    ];
  },
};
