// The page state, and the event handling that updates it.

import { isMigrationBlocked } from "./health.js";
import { Samples } from "./samples.js";

/** State for the displayed cluster. It is discarded when the user switches clusters. */
class Shown {
  /** @type {Cluster | undefined} */
  cluster;
  /** @type {Denials | undefined} */
  denials;
  /** @type {Partial<Record<Topic, {nodes: string[], of: number}>>} */
  asked = {};
  /** @type {Partial<Record<Topic, Map<string, {answer?: unknown, error?: string}>>>} */
  replies = {};
  /** @type {{answer?: Archive, error?: string}} */
  backups = {};
  samples = new Samples();
  /** When the page first saw the current migration, and the migrated and total slot counts at that time.
   * @type {{time: number, done: number, all: number} | undefined} */
  movesBegan;
  /** If set, only this shard's nodes are queried. @type {number | undefined} */
  shard;
  /** The expanded shard in a large cluster's topology. @type {number | undefined} */
  opened;
  scansAll = false;
  /** Whether the cluster's internal connections and commands are listed. */
  showsInternal = false;
  /** The latest key lookup. @type {{details?: KeyDetails, error?: string} | undefined} */
  lookup;
  /** The recovery point for `spec.restore`, in local time. Empty for the latest. */
  restoreTime = "";
}

export const state = {
  title: "",
  /** When the last server event arrived. */
  heardAt: Date.now(),
  /** @type {Summary[] | null} */
  clusters: null,
  /** Why the server's own data is stale. @type {string | null} */
  problem: null,
  shown: new Shown(),
};

export const changes = new EventTarget();

/** Applies a state change and schedules a redraw. @param {() => unknown} [change] */
export function update(change) {
  change?.();
  changes.dispatchEvent(new Event("change"));
}

export function forgetCluster() {
  state.shown = new Shown();
}

/** Limits queries to one shard, or queries all shards if undefined. @param {number | undefined} shard */
export function askShard(shard) {
  Object.assign(state.shown, { shard, asked: {}, replies: {}, samples: new Samples(), scansAll: false });
}

/** @param {ServerEvent} event */
export function receive(event) {
  const { shown } = state;
  state.heardAt = Date.now();
  switch (event.topic) {
    case "heartbeat":
      state.title = event.title;
      break;
    case "clusters":
      state.clusters = event.clusters;
      state.problem = event.problem;
      break;
    case "cluster":
      shown.cluster = event.cluster;
      noteMoves(event.cluster);
      break;
    case "denials":
      shown.denials = event.denials;
      break;
    case "asked":
      shown.asked[event.about] = event;
      break;
    case "backups":
      shown.backups = event;
      break;
    default:
      shown.replies[event.topic] = (shown.replies[event.topic] ?? new Map()).set(event.node, event);
      if (event.topic === "load" && event.answer) shown.samples.load.add(event.node, event.answer);
      if (event.topic === "proxies" && event.answer) shown.samples.proxies.add(event.node, event.answer);
  }
  update();
}

/** @param {Cluster} cluster */
function noteMoves(cluster) {
  const [done = 0, all = 0] = cluster.moved?.split("/").map(Number) ?? [];
  const { shown } = state;
  if (all === 0 || cluster.areMovesPaused || isMigrationBlocked(cluster)) shown.movesBegan = undefined;
  else if (shown.movesBegan?.all !== all) shown.movesBegan = { time: Date.now(), done, all };
}

/**
 * The latest reply on a topic from each queried node, except nodes whose latest query failed.
 * @template {Topic} T
 * @param {T} topic
 */
export function answers(topic) {
  return (state.shown.asked[topic]?.nodes ?? []).flatMap((node) => {
    const answer = /** @type {Answers[T] | undefined} */ (state.shown.replies[topic]?.get(node)?.answer);
    return answer ? [{ node, answer }] : [];
  });
}
