// Previews the effect of changing the shard or replica count.

import { h } from "../dom.js";
import { bytes, count, number, percent, slotCount, span, sum } from "../format.js";
import { NEARLY_FULL } from "../health.js";
import { badge, banner, figures, meter, note, table } from "../widgets.js";

/** Maximum number of shards listed. Larger clusters show only the fullest. */
const ROWS = 12;

/** @param {Cluster} cluster @param {Plan} plan */
function resharding(cluster, { moves, shards, bytesPerSecond, notes }) {
  const moved = sum(moves, (move) => move.bytes);
  // A new shard gets the same limit as the others.
  const usualLimit = shards.find((shard) => shard.maxBytes)?.maxBytes;
  const share = (/** @type {Plan["shards"][number]} */ shard) =>
    shard.isRemoved ? 0 : shard.usedBytes / (shard.maxBytes ?? usualLimit ?? Number.POSITIVE_INFINITY);
  const shown = shards.length > ROWS ? [...shards].sort((a, b) => b.usedBytes - a.usedBytes).slice(0, ROWS) : shards;
  const rows = shown.map((shard) => {
    const now = cluster.shards.find(({ index }) => index === shard.index);
    const title = `Shard ${shard.index}${now ? "" : " (new)"}`;
    if (shard.isRemoved) return [title, `${number(slotCount(now?.slots))} → 0`, "removed", ""];
    const fill = share(shard);
    const level = fill >= NEARLY_FULL ? "warn" : undefined;
    const limit = h("div.line", {}, meter(fill, level), percent(fill));
    return [
      title,
      `${number(slotCount(now?.slots))} → ${number(shard.slots)}`,
      `${bytes(now?.usage?.usedBytes ?? 0)} → ${bytes(shard.usedBytes)}`,
      fill > 1 ? badge({ word: `${percent(fill)}: over limit`, level: "bad" }) : usualLimit ? limit : "no limit",
    ];
  });
  const over = shards.filter((shard) => share(shard) > 1).length;
  const cause = `${count(over, "shard")} would be over the limit. Slots migrate only to shards with enough free capacity.`;
  return [
    figures([
      ["Slots to migrate", number(sum(moves, (move) => move.slots))],
      ["Data to migrate", bytes(moved)],
      bytesPerSecond
        ? ["Time", `about ${span(Math.max(1000, (moved / bytesPerSecond) * 1000))}`, `at ${bytes(bytesPerSecond)}/s`]
        : ["Time", "unknown", "until the first migration"],
    ]),
    table(["Shard", ">Slots", cluster.hasTiering ? ">Data" : ">Memory", "Utilization"], rows),
    shards.length > ROWS && note(`These are the ${ROWS} fullest of ${number(shards.length)} shards.`),
    over > 0 && banner({ level: "bad", title: "The data does not fit", cause }),
    notes.length > 0 && banner({ level: "warn", title: "Before you apply this", cause: notes.join("\n") }),
  ];
}

/** @param {Cluster} cluster @param {Preview} preview */
export function consequences(cluster, { change, plan }) {
  if (change.kind !== "scale") return undefined;
  const [shards, replicas] = [change.shards ?? cluster.shardCount, change.replicas ?? cluster.replicas];
  const nodes = `The cluster goes from ${number(cluster.shardCount * (cluster.replicas + 1))} to ${count(shards * (replicas + 1), "node")}.`;
  const copied = (replicas - cluster.replicas) * sum(cluster.shards, (shard) => shard.usage?.dataBytes);
  const cause = "without a replica, a shard is unavailable while its master is down";
  return [
    h("p", {}, nodes, copied > 0 && ` The new replicas copy ${bytes(copied)} from their shards.`),
    change.replicas === 0 && banner({ level: "warn", title: "No failover", cause }),
    plan && resharding(cluster, plan),
  ];
}
