// Hot keys, busy slots and large keys. The page receives only key names, never values.

import { h } from "../dom.js";
import { bytes, compact, count, number, sum } from "../format.js";
import { answers, state, update } from "../store.js";
import { button, empty, fromNodes, gaps, isAwaited, isWhole, name, note, nothing, panel, table } from "../widgets.js";

/** Maximum number of rows per table. */
const ROWS = 20;

const scanTopic = () => (state.shown.scansAll ? "allKeys" : "someKeys");

/** A full scan does not repeat automatically. It ends when each master has finished or failed. */
const isScanOver = () =>
  state.shown.scansAll && !isAwaited("allKeys") && answers("allKeys").every(({ answer }) => answer.isDone);

/** @param {Cluster} cluster */
function hot(cluster) {
  /** @type {Map<string, number>} */
  const rates = new Map();
  for (const { key, perSecond } of answers("proxies").flatMap(({ answer }) => answer.hotKeys)) {
    if (perSecond > 0) rates.set(key, (rates.get(key) ?? 0) + perSecond);
  }
  const rows = [...rates].sort(([, a], [, b]) => b - a).map(([key, rate]) => [name(key), compact(rate)]);
  const none = cluster.proxy
    ? nothing("proxies", "The proxies have not detected any hot keys.")
    : empty("Hot key tracking requires a proxy. The busiest slots show where the load is.");
  const content = rows.length > 0 ? table(["Key", ">Requests/s"], rows.slice(0, ROWS / 2)) : none;
  return panel("Hot keys", note("sampled by the proxies across all shards"), gaps("proxies"), content);
}

function busy() {
  const all = answers("busySlots").flatMap(({ answer }) => answer.slots.filter((slot) => slot.commandsPerMinute >= 6));
  all.sort((a, b) => b.commandsPerMinute - a.commandsPerMinute);
  const rows = all
    .slice(0, ROWS / 2)
    .map(({ slot, commandsPerMinute, keyCount, keys: some }) => [
      String(slot),
      compact(commandsPerMinute / 60),
      [
        some.map((key, index) => [index > 0 && ", ", name(key)]),
        keyCount > some.length && ` and ${number(keyCount - some.length)} more`,
      ],
    ]);
  const content =
    rows.length > 0
      ? table(["Slot", ">Commands/s", "Keys"], rows)
      : nothing("busySlots", "No slot is receiving more than a few commands a minute.");
  return panel("Busiest slots", note("five-minute average"), content);
}

function large() {
  const topic = scanTopic();
  const scans = answers(topic);
  const all = scans.flatMap(({ node, answer }) => answer.largest.map((key) => ({ node, ...key })));
  all.sort((a, b) => b.bytes - a.bytes);
  const rows = all
    .slice(0, ROWS)
    .map(({ key, type, bytes: size, db, node }) => [name(key), type, bytes(size), String(db), node]);
  const [scanned, total] = [sum(scans, ({ answer }) => answer.scanned), sum(scans, ({ answer }) => answer.total)];
  const isDone = !isAwaited(topic) && scans.every(({ answer }) => answer.isDone);
  const isComplete = isDone && isWhole(topic) && scans.every(({ answer }) => answer.isComplete);
  const extent = isComplete
    ? `among ${count(scanned, "key")}`
    : `among ${number(scanned)} of ${count(total, "key")}${isDone ? "" : " so far"}`;
  const scanAll = (/** @type {boolean} */ scansAll) => () =>
    update(() => {
      state.shown.scansAll = scansAll;
      delete state.shown.replies.allKeys;
    });
  const control = isDone
    ? (!isComplete || topic === "allKeys") && button("Scan all keys", scanAll(true))
    : topic === "allKeys" && button("Stop", scanAll(false));
  const content =
    rows.length > 0
      ? table(["Key", "Type", ">Memory", ">Database", "Master"], rows)
      : nothing(topic, "There are no keys.");
  return panel("Largest keys", [note(extent), control], content);
}

/** @type {View} */
export const keys = {
  title: "Keys",
  topics: (cluster) => [
    ...(isScanOver() ? [] : /** @type {const} */ ([scanTopic()])),
    "busySlots",
    ...(cluster.proxy ? /** @type {const} */ (["proxies"]) : []),
  ],
  render: (cluster) => fromNodes(cluster, scanTopic(), () => [h("div.halves", {}, hot(cluster), busy()), large()]),
};
