// Hot keys, busy slots, large keys, prefixes and key groups. The page receives only key names, never values.

import { h } from "../dom.js";
import { bytes, compact, count, number, percent, ranges, SLOTS, sum } from "../format.js";
import { answers, state, update } from "../store.js";
import { button, empty, fromNodes, gaps, isAwaited, isWhole, name, note, nothing, panel, table } from "../widgets.js";
import { lookupPanel } from "./lookup.js";

/** Maximum number of rows per table. */
const ROWS = 20;

const scanTopic = () => (state.shown.scansAll ? "allKeys" : "someKeys");

/** Whether each master has finished or failed. After a migration, both masters must have scanned again. */
function isScanDone() {
  const topic = scanTopic();
  const scans = answers(topic).map(({ answer }) => answer);
  const slots = sum(scans, (scan) => scan.slotCount ?? Number.NaN);
  const isMigrating = state.shown.shard === undefined && isWhole(topic) && slots > 0 && slots !== SLOTS;
  return !isAwaited(topic) && !isMigrating && scans.every((scan) => scan.isDone);
}

/** A full scan does not repeat automatically. */
const isScanOver = () => state.shown.scansAll && isScanDone();

/** @param {Cluster} cluster */
function hot(cluster) {
  /** @type {Map<string, number>} */
  const rates = new Map();
  for (const { key, perSecond } of answers("proxies").flatMap(({ answer }) => answer.hotKeys)) {
    if (perSecond > 0) rates.set(key, (rates.get(key) ?? 0) + perSecond);
  }
  const rows = [...rates].sort(([, a], [, b]) => b - a).map(([key, rate]) => [name(key), compact(rate)]);
  const none = cluster.proxy
    ? nothing("proxies", "No key receives more than about 25 requests per second at any proxy.")
    : empty("Hot key tracking requires a proxy. The busiest slots show where the load is.");
  const content = rows.length > 0 ? table(["Key", ">Requests/s"], rows.slice(0, ROWS / 2)) : none;
  return panel("Hot keys", note("sampled by the proxies across all shards"), gaps("proxies"), content);
}

/** A slot's hot keys, followed by some of its other keys. @param {Answers["busySlots"]["slots"][number]} slot */
function keysOf({ keyCount, keys: some, hot: candidates }) {
  const current = answers("proxies").flatMap(({ answer }) => answer.hotKeys.map(({ key }) => key));
  const hottest = [...new Set(current)].filter((key) => candidates.includes(key)).slice(0, 3);
  const examples = some.map(({ key, db }, index) => [
    index > 0 && ", ",
    name(key),
    db > 0 && h("span.note", {}, ` (database ${db})`),
  ]);
  return [
    hottest.map((key) => h("div", {}, h("strong", {}, "Hot: "), name(key))),
    keyCount > some.length && h("span.note", {}, `${count(keyCount, "key")}, such as `),
    examples,
  ];
}

function busy() {
  const all = answers("busySlots").flatMap(({ answer }) => answer.slots.filter((slot) => slot.commandsPerMinute >= 6));
  all.sort((a, b) => b.commandsPerMinute - a.commandsPerMinute);
  const rows = all
    .slice(0, ROWS / 2)
    .map((one) => [String(one.slot), compact(one.commandsPerMinute / 60), keysOf(one)]);
  const content =
    rows.length > 0
      ? table(["Slot", ">Commands/s", "Keys in the slot"], rows)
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
  const isDone = isScanDone();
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
  const skipped = Math.max(0, ...scans.map(({ answer }) => answer.largestSkippedSlot ?? 0));
  const isBounded = scans.every(({ answer }) => answer.isComplete || answer.largestSkippedSlot !== null);
  const limit = `The largest slots were scanned first. A key that was not scanned has at most about ${bytes(skipped)}.`;
  return panel(
    "Largest keys",
    [note(extent), control],
    isDone && isWhole(topic) && isBounded && skipped > 0 && note(limit),
    scans.some(({ answer }) => answer.loadsValues && !answer.isComplete) &&
      note("Older nodes load cold values to measure them, so their scan stops early. Upgrade them to scan all keys."),
    content,
  );
}

function prefixes() {
  const topic = scanTopic();
  const scans = answers(topic).map(({ answer }) => answer);
  /** @type {Map<string, Usage>} */
  const merged = new Map();
  for (const [prefix, usage] of scans.flatMap((scan) => scan.prefixes)) {
    const known = merged.get(prefix) ?? { keys: 0, bytes: 0 };
    merged.set(prefix, { keys: known.keys + usage.keys, bytes: known.bytes + usage.bytes });
  }
  const largest = [...merged].sort(([, a], [, b]) => b.bytes - a.bytes).slice(0, ROWS);
  const total = (/** @type {keyof Usage} */ field) => sum(scans, (scan) => scan.usage[field]);
  const rest = (/** @type {keyof Usage} */ field) => total(field) - sum(largest, ([, usage]) => usage[field]);
  /** @param {Content} label @param {Usage} usage */
  const row = (label, usage) => [
    label,
    compact(Math.round(usage.keys)),
    bytes(usage.bytes),
    percent(usage.bytes / total("bytes")),
  ];
  const rows = largest.map(([prefix, usage]) => row(name(prefix), usage));
  if (rest("keys") >= 0.5) rows.push(row("Other or no prefix", { keys: rest("keys"), bytes: rest("bytes") }));
  const method = scans.every((scan) => scan.isComplete) ? "all keys measured" : "estimated from a sample";
  return panel(
    "Memory by prefix",
    note(isWhole(topic) && isScanDone() ? method : "incomplete"),
    rows.length > 0 ? table(["Prefix", ">Keys", ">Memory", ">Share"], rows) : nothing(topic, "There are no keys."),
  );
}

/** The key groups in effect. Groups that share a slot share a row. @param {Cluster} cluster */
function groups(cluster) {
  const all = answers("keyGroups").flatMap(({ answer }) => answer.groups);
  all.sort((a, b) => (b.size?.bytes ?? -1) - (a.size?.bytes ?? -1));
  const rows = [...new Set(all.map(({ slot }) => slot))].map((slot) => {
    const same = all.filter((group) => group.slot === slot);
    const size = same.find((group) => group.size)?.size;
    const owner = cluster.shards.find((shard) =>
      ranges(shard.slots).some(([first, last]) => first <= slot && slot <= last),
    );
    return [
      [...new Set(same.map(({ prefix }) => prefix))].sort().map((prefix, index) => [index > 0 && ", ", name(prefix)]),
      String(slot),
      String(owner?.index ?? "–"),
      size ? number(size.keys) : "–",
      size && size.bytes !== null ? bytes(size.bytes) : "–",
    ];
  });
  return panel(
    "Key groups",
    rows.length > 0 && note("sizes include all keys in the slot"),
    rows.length > 0
      ? table(["Prefixes", ">Slot", ">Shard", ">Keys", ">Memory"], rows)
      : nothing("keyGroups", "No key groups are in effect."),
  );
}

/** @type {View} */
export const keys = {
  title: "Keys",
  topics: (cluster) => [
    ...(isScanOver() ? [] : /** @type {const} */ ([scanTopic()])),
    "busySlots",
    "keyGroups",
    ...(cluster.proxy ? /** @type {const} */ (["proxies"]) : []),
  ],
  render: (cluster) =>
    fromNodes(cluster, scanTopic(), () => [
      lookupPanel(cluster),
      h("div.halves", {}, hot(cluster), busy()),
      h("div.halves", {}, prefixes(), groups(cluster)),
      large(),
    ]),
};
