// Failovers and switchovers, each drawn as a timeline from its receipt.

import { h } from "../dom.js";
import { age, bytes, duration, moment, number, statusDuration } from "../format.js";
import { badge, empty, note, panel, symbol, table } from "../widgets.js";

/** @param {Receipt} receipt */
export function headline({ shard, from, to }) {
  return `${to} is the master of shard ${shard} ${from === to ? "after a restart" : `in place of ${from}`}`;
}

/** Draws each step as a bar that starts at the previous step. @param {Receipt} receipt */
export function timeline(receipt) {
  const steps = [
    { label: "Old master last served", at: receipt.lastServed },
    { label: "Detected", at: receipt.detected },
    { label: "Votes promised", at: receipt.promised },
    { label: "New master accepted", at: receipt.accepted },
    { label: "Writes resumed", at: receipt.served },
  ].flatMap(({ label, at }) => (at ? [{ label, time: Date.parse(at) }] : []));
  steps.sort((a, b) => a.time - b.time);
  const first = steps[0]?.time ?? 0;
  const length = Math.max(1, (steps.at(-1)?.time ?? 0) - first);
  const rows = steps.map(({ label, time }, index) => {
    const from = steps[index - 1]?.time ?? first;
    const style = { left: `${((from - first) / length) * 100}%`, width: `${((time - from) / length) * 100}%` };
    const bar = h("span.track", { "aria-hidden": "true" }, h("span", { style }));
    return h("li", {}, h("span", {}, label), bar, h("span.number", {}, `+${duration(time - first)}`));
  });
  return h("ol.timeline", { "aria-label": "Timeline" }, rows);
}

/** The impact on clients. @param {Receipt} receipt */
export function loss({ lost, discardedBytes = 0, interruption }) {
  /** @type {Record<string, [Level, string]>} */
  const texts = {
    None: ["good", "Nothing was lost."],
    NoneByQuorum: ["good", "No acknowledged write was lost (guaranteed by quorum)."],
    Discarded: ["bad", `${bytes(discardedBytes)} of the replication stream were lost.`],
    AtLeast: ["bad", `At least ${bytes(discardedBytes)} of the replication stream were lost.`],
    All: ["bad", "All data was lost."],
  };
  const [level, text] = texts[lost] ?? ["warn", "It is not known whether writes were lost."];
  const held = interruption && ` Writes were paused or rejected for at most ${statusDuration(interruption)}.`;
  return h("ul.steps", {}, h("li", {}, symbol(level), h("div", {}, h("strong", {}, text), held)));
}

/** @param {Receipt} receipt */
function whole(receipt) {
  const { kind, by, node, to, candidates = [] } = receipt;
  const proposer = { Operator: "the operator", Nodes: node ?? "the nodes" }[by] ?? "the nodes or an earlier operator";
  const rows = candidates.map((one) => [
    [h("span.name", {}, one.name), one.name === to && " (elected)"],
    number(one.offset),
    number(one.writeEpoch),
    one.data,
    one.promised ? "yes" : "no",
  ]);
  const word = { Planned: "Switchover", Unplanned: "Failover" }[kind] ?? "Cause unknown";
  return panel(
    headline(receipt),
    badge({ word, level: kind === "Planned" ? "good" : "warn" }),
    note(
      `${moment(receipt.detected)}, ${age(receipt.detected)} ago · epoch ${receipt.epochBefore} → ${receipt.epoch} · proposed by ${proposer}`,
    ),
    h("p", {}, h("strong", {}, `${receipt.reason}: `), receipt.message),
    timeline(receipt),
    loss(receipt),
    rows.length > 0 && table(["Candidate", ">Offset", ">Data epoch", "Data", "Promised"], rows),
  );
}

/** @type {View} */
export const failovers = {
  title: "Failovers",
  topics: () => [],
  render: (cluster) =>
    cluster.failovers.length > 0
      ? cluster.failovers.map(whole)
      : empty("No failovers or switchovers have been recorded."),
};
