// Converts node counters into rates, and keeps the history for the charts.

import { sum } from "./format.js";

export const PERIOD_MS = 2000;

/** The topics that the charts are drawn from. */
export const CHARTED = ["load", "proxies"];

/** How much history to keep. */
const KEPT_MS = 15 * 60_000;

/** Rates older than this are ignored. */
const FRESH_MS = 3 * PERIOD_MS;

/** Commands sent by the operator, other nodes and the dashboard. These are not counted as client load. */
const OWN =
  /^(kv|info|latency|slowlog|client|cluster|clusterscan|command|config|role|select|memory|replconf|ping|auth|hello)(\||$)/;

/**
 * @typedef {object} CommandRates all values are per second
 * @property {string} name
 * @property {number} calls
 * @property {number} micros
 * @property {number} errors
 * @property {[micros: number, calls: number][]} buckets
 *
 * @typedef {object} NodeRates
 * @property {number} at when they arrived
 * @property {Record<string, number>} levels the fields of INFO
 * @property {Record<string, number>} rates their growth per second
 * @property {CommandRates[]} commands
 *
 * @typedef {object} ProxyRates all values are per second
 * @property {number} at when they arrived
 * @property {number} requests
 * @property {number} refused
 * @property {number} timedOut requests that no node ran in time, or whose reply was lost
 * @property {number} failed errors that the nodes returned
 * @property {[micros: number, calls: number][]} buckets
 *
 * @typedef {{time: number} & Record<string, number | undefined>} Point
 */

/** The calls in each bucket of a cumulative histogram. @param {[number, number][]} steps */
function buckets(steps = []) {
  return new Map(steps.map(([micros, within], index) => [micros, within - (steps[index - 1]?.[1] ?? 0)]));
}

/** @param {Load} before @param {Load} now @returns {NodeRates} */
function ratesBetween(before, now) {
  const seconds = (now.time - before.time) / 1000;
  // A counter that has fallen was reset.
  const rate = (to = 0, from = 0) => Math.max(0, to - from) / seconds;
  const fields = Object.entries(now.fields).map(([name, value]) => [name, rate(value, before.fields[name])]);
  const used = Object.entries(now.commands).filter(([name]) => !OWN.test(name));
  const commands = used.map(([name, [calls, micros, failed, rejected]]) => {
    const [old = [0, 0, 0, 0], oldBuckets] = [before.commands[name], buckets(before.histograms[name])];
    return {
      name,
      calls: rate(calls, old[0]),
      micros: rate(micros, old[1]),
      errors: rate(failed + rejected, old[2] + old[3]),
      buckets: [...buckets(now.histograms[name])].map(
        ([bound, count]) => /** @type {[number, number]} */ ([bound, rate(count, oldBuckets.get(bound))]),
      ),
    };
  });
  return { at: Date.now(), levels: now.fields, rates: Object.fromEntries(fields), commands };
}

/** @param {Answers["proxies"]} before @param {Answers["proxies"]} now @returns {ProxyRates} */
function proxyRatesBetween({ time: since, traffic: old }, { time, traffic }) {
  const rate = (to = 0, from = 0) => (Math.max(0, to - from) * 1000) / (time - since);
  const of = (/** @type {keyof Traffic["counts"]} */ name) => rate(traffic.counts[name], old.counts[name]);
  return {
    at: Date.now(),
    requests: of("requests"),
    refused: of("refused"),
    timedOut: of("unavailable") + of("uncertain"),
    failed: of("node"),
    buckets: traffic.buckets.map(([micros, calls], index) => [micros, rate(calls, old.buckets[index]?.[1])]),
  };
}

/**
 * The latency in milliseconds at quantile `share`, or `undefined` if there were no calls.
 * @param {Pick<CommandRates, "buckets">[]} commands
 * @param {number} share
 */
export function percentile(commands, share) {
  const all = commands.flatMap((command) => command.buckets).sort(([a], [b]) => a - b);
  let left = sum(all, ([, calls]) => calls) * share;
  if (left === 0) return undefined;
  for (const [micros, calls] of all) {
    left -= calls;
    if (left <= 0) return micros / 1000;
  }
  return undefined;
}

/** @param {number} part @param {number} rest */
const shareOf = (part, rest) => (part + rest > 0 ? part / (part + rest) : undefined);

/** The latest rates of each node or proxy. @template {{time: number}} Counters @template {{at: number}} Rates */
class Meter {
  /** @type {Map<string, Counters>} */
  #last = new Map();
  /** @type {Map<string, Rates>} */
  #rates = new Map();
  #between;

  /** @param {(before: Counters, now: Counters) => Rates} between */
  constructor(between) {
    this.#between = between;
  }

  /** @param {string} name @param {Counters} counters */
  add(name, counters) {
    const before = this.#last.get(name);
    const elapsed = Math.abs(counters.time - (before?.time ?? 0));
    // A new subscription samples immediately, and such a short interval gives an unreliable rate.
    if (elapsed < PERIOD_MS / 2) return;
    this.#last.set(name, counters);
    // An average over a long gap is not the current rate.
    if (before && elapsed < 2 * FRESH_MS) this.#rates.set(name, this.#between(before, counters));
  }

  /** The instances that have responded recently. */
  fresh() {
    return [...this.#rates].map(([name, rates]) => ({ name, ...rates })).filter(({ at }) => Date.now() - at < FRESH_MS);
  }
}

export class Samples {
  load = new Meter(ratesBetween);
  proxies = new Meter(proxyRatesBetween);
  /** @type {Point[]} */
  points = [];

  /** The nodes that have responded recently. @param {Cluster} cluster */
  nodes(cluster) {
    const masters = new Set(cluster.shards.map((shard) => shard.master));
    return this.load.fresh().map((node) => ({ ...node, isMaster: masters.has(node.name) }));
  }

  /** Adds a point to the history. @param {Cluster} cluster @param {string[]} asked */
  record(cluster, asked) {
    const [time, ofNodes, ofProxies] = [Date.now(), this.#nodeTotals(cluster, asked), this.#proxyTotals()];
    this.points = this.points.filter((point) => time - point.time < KEPT_MS);
    // A point without values keeps the charts from presenting the last known values as current.
    if (ofNodes || ofProxies || this.points.length > 0) this.points.push({ time, ...ofNodes, ...ofProxies });
  }

  #proxyTotals() {
    const all = this.proxies.fresh();
    if (all.length === 0) return undefined;
    return {
      proxyRequests: sum(all, (proxy) => proxy.requests),
      proxyRefused: sum(all, (proxy) => proxy.refused),
      proxyTimedOut: sum(all, (proxy) => proxy.timedOut),
      proxyFailed: sum(all, (proxy) => proxy.failed),
      proxyP50: percentile(all, 0.5),
      proxyP99: percentile(all, 0.99),
    };
  }

  /** @param {Cluster} cluster @param {string[]} asked */
  #nodeTotals(cluster, asked) {
    const nodes = this.nodes(cluster);
    if (nodes.length === 0) return undefined;
    const masters = nodes.filter((node) => node.isMaster);
    const replicas = nodes.filter((node) => !node.isMaster);
    const commands = masters.flatMap((node) => node.commands);
    const level = (/** @type {string} */ name, of = masters) => sum(of, (node) => node.levels[name]);
    const rate = (/** @type {string} */ name, of = nodes) => sum(of, (node) => node.rates[name]);
    // Skip the totals if a master is missing, since the dip would look like data loss.
    const isWhole = masters.length >= cluster.shards.filter((shard) => asked.includes(shard.master ?? "")).length;
    const size = (/** @type {string} */ name) => (isWhole ? level(name) : undefined);
    const estimate = (/** @type {string} */ name) => {
      const caches = masters.filter((node) => name in node.levels);
      const lookups = rate("keyspace_hits", caches) + rate("keyspace_misses", caches);
      // One sampled miss stands for many, so a short period can have more estimated hits than lookups.
      return lookups > 0 ? Math.min(1, rate(name, caches) / lookups) : undefined;
    };
    return {
      requests: sum(commands, (command) => command.calls),
      replicaReads: rate("keyspace_hits", replicas) + rate("keyspace_misses", replicas),
      errors: sum(commands, (command) => command.errors),
      p50: percentile(commands, 0.5),
      p99: percentile(commands, 0.99),
      used: size("used_memory"),
      maxmemory: size("maxmemory") || undefined,
      hitRate: shareOf(rate("keyspace_hits"), rate("keyspace_misses")),
      hitRateAtHalf: estimate("kv_estimated_hits_half"),
      hitRateAt2x: estimate("kv_estimated_hits_2x"),
      hitRateAt4x: estimate("kv_estimated_hits_4x"),
      evicted: rate("evicted_keys", masters),
      expired: rate("expired_keys", masters),
      clients: level("connected_clients", nodes),
      blocked: level("blocked_clients", nodes),
      onDisk: size("tiering_cold_bytes"),
      memoryHitRate: shareOf(rate("tiering_hits"), rate("tiering_reads")),
      diskReads: rate("tiering_reads"),
      waiting: level("tiering_waiting_clients", nodes),
    };
  }
}
