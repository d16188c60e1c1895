// All that the page knows, and how events change it.

import { Samples } from "./samples.js";

/** What belongs to the cluster that is shown. It is forgotten when another one is. */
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
  /** When the page first saw the present moves, and how many of how many slots had moved by then.
   * @type {{time: number, done: number, all: number} | undefined} */
  movesBegan;
  /** The only shard whose nodes are asked. @type {number | undefined} */
  shard;
  /** The shard that is opened in the picture of a large cluster. @type {number | undefined} */
  opened;
  scansAll = false;
}

export const state = {
  title: "",
  /** When the server was last heard. */
  heardAt: Date.now(),
  /** @type {Summary[] | null} */
  clusters: null,
  /** Why the server's own knowledge is out of date. @type {string | null} */
  problem: null,
  shown: new Shown(),
};

export const changes = new EventTarget();

/** Changes something, and has the page drawn again. @param {() => unknown} [change] */
export function update(change) {
  change?.();
  changes.dispatchEvent(new Event("change"));
}

export function forgetCluster() {
  state.shown = new Shown();
}

/** Asks only the nodes of one shard, or of all. @param {number | undefined} shard */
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
      if (event.topic === "load" && event.answer) shown.samples.add(event.node, event.answer);
  }
  update();
}

/** @param {Cluster} cluster */
function noteMoves(cluster) {
  const [done = 0, all = 0] = cluster.moved?.split("/").map(Number) ?? [];
  const { shown } = state;
  if (all === 0 || cluster.areMovesPaused) shown.movesBegan = undefined;
  else if (shown.movesBegan?.all !== all) shown.movesBegan = { time: Date.now(), done, all };
}

/**
 * The last answers on a topic, of the nodes that are asked and have not failed since.
 * @template {Topic} T
 * @param {T} topic
 */
export function answers(topic) {
  return (state.shown.asked[topic]?.nodes ?? []).flatMap((node) => {
    const answer = /** @type {Answers[T] | undefined} */ (state.shown.replies[topic]?.get(node)?.answer);
    return answer ? [{ node, answer }] : [];
  });
}
