// Types sent by the dashboard server (crates/kv-cli/src/dashboard). docs/reference/spec.md describes the parts that come from the status.

interface Condition {
  type: string;
  status: string;
  reason: string;
  message: string;
  lastTransitionTime: string;
}

interface Summary {
  id: string;
  name: string;
  /** The namespace, or the directory of a local cluster. */
  place: string;
  shardCount: number;
  replicas: number;
  state: string | null;
  isOutdated: boolean;
  isDeleted: boolean;
  /** Whether sizes include values on the volume. */
  hasTiering: boolean;
  ready: string;
  masters: string;
  mastersDown: number;
  conditions: Condition[];
  caveats: string[];
  keys: number;
  usedBytes: number;
  commandsPerSecond: number;
  /** The highest share of maxmemory that a shard uses. */
  fullest: number | null;
}

interface Cluster extends Summary {
  topology: string;
  acknowledge: string;
  readsFrom: string;
  areMovesPaused: boolean;
  hasBackups: boolean;
  wishes: Record<string, string>;
  advice: string[];
  hidden: string[];
  targetShards: number | null;
  shards: Shard[];
  moved: string | null;
  moves: Move[];
  failovers: Receipt[];
  proxy: { address: string; ready: string; instances?: ProxyInstance[] } | null;
  processes: Record<string, Process>;
}

interface ProxyInstance {
  name: string;
  ready: boolean;
  clients?: number;
  problem?: string;
}

interface Process {
  machine?: string | null;
  zone?: string | null;
  restarts?: number;
  port?: number;
  pid?: number | null;
}

interface Shard {
  index: number;
  epoch: number;
  master?: string;
  slots?: string[];
  usage?: { keys: number; dataBytes: number; usedBytes: number; maxBytes?: number; commandsPerSecond: number };
  source?: { address: string; lagBytes?: number; problem?: string };
  nodes?: KvNode[];
}

interface KvNode {
  name: string;
  role?: "Master" | "Replica";
  parent?: string;
  state: string;
  problem?: string;
  lagBytes?: number;
  lag?: string;
}

interface Move {
  slots: string[];
  from: number;
  to: number;
  state: string;
  bytes: number;
  totalBytes: number;
  bytesPerSecond?: number;
  timeLeft?: string;
  pause?: string;
}

interface Receipt {
  shard: number;
  from: string;
  to: string;
  kind: string;
  reason: string;
  message: string;
  by: string;
  node?: string;
  epochBefore: number;
  epoch: number;
  lastServed?: string;
  detected: string;
  promised?: string;
  accepted?: string;
  served?: string;
  interruption?: string;
  candidates?: { name: string; offset: number; writeEpoch: number; data: string; promised: boolean }[];
  lost: string;
  discardedBytes?: number;
}

/** The missing permission for each action that the user is denied. */
interface Denials {
  change: string | null;
  backup: string | null;
  nodes: string | null;
}

interface Load {
  time: number;
  fields: Record<string, number>;
  commands: Record<string, [calls: number, micros: number, failed: number, rejected: number]>;
  histograms: Record<string, [micros: number, callsWithin: number][]>;
}

interface Usage {
  keys: number;
  bytes: number;
}

/** A proxy's counters since it started. */
interface Traffic {
  counts: Record<"requests" | "node" | "refused" | "unavailable" | "uncertain", number>;
  waiting: number;
  rejectedConnections: number;
  evictedClients: number;
  codes: { code: string; total: number; recent: number; remedy: string }[];
  buckets: [micros: number, calls: number][];
}

interface KeyDetails {
  key: string;
  slot: number;
  shard: number;
  master: string;
  found: { db: number; type: string; ttlMs: number | null; bytes: number }[];
}

interface Scan {
  largest: { key: string; db: number; bytes: number; type: string }[];
  prefixes: [prefix: string, usage: Usage][];
  /** The estimate for all keys, including those whose prefix is not listed. */
  usage: Usage;
  /** The size of the largest slot that the scan does not cover completely. */
  largestSkippedSlot: number | null;
  slotCount: number | null;
  loadsValues: boolean;
  scanned: number;
  total: number;
  isDone: boolean;
  isComplete: boolean;
}

interface SlowCommand {
  id: number;
  time: number;
  micros: number;
  command: string;
  keys: string[];
  hasMoreKeys: boolean;
  address: string;
  client: string;
  /** `proxy` entries come from a proxy's log. The others come from a node's log, and say who sent the command. */
  origin: "proxy" | "forwarded" | "direct" | "internal";
}

interface ClientGroup {
  host: string;
  name: string;
  user: string;
  library: string;
  connections: number;
  blocked: number;
  bytes: number;
  errors: number | null;
  isInternal: boolean;
  isAtProxy: boolean;
  idle: number;
  command: string;
}

/** Node and proxy replies, by topic. */
interface Answers {
  load: Load;
  slow: { entries: SlowCommand[] };
  clients: { groups: ClientGroup[]; connections: number; internal: number };
  slots: { slots: [slot: number, keys: number, bytes: number | null, commandsPerMinute: number][] };
  busySlots: {
    slots: {
      slot: number;
      commandsPerMinute: number;
      keyCount: number;
      keys: { key: string; db: number }[];
      hot: string[];
    }[];
  };
  keyGroups: { groups: { prefix: string; slot: number; size: { keys: number; bytes: number | null } | null }[] };
  someKeys: Scan;
  allKeys: Scan;
  proxies: {
    time: number;
    traffic: Traffic;
    weights: Record<string, { percent: number; reason: string }>;
    hotKeys: { key: string; perSecond: number }[];
  };
}

type Topic = keyof Answers;

interface Archive {
  contents: {
    backups: { name: string; time: string; shards: number; keys: number; bytes: number }[];
    restorableFrom: string | null;
    restorableUntil: string | null;
    gaps: { from: string; until: string }[];
  } | null;
  lagMs: number | null;
  running: [name: string, progress: { doneBytes: number; totalBytes: number }] | null;
  drill: { timeMs: number; problem: { message: string } | null; keys: number } | null;
  problems: string[];
  /** The fields of `spec.restore` that select this archive. */
  restore: object | null;
}

type NodeEvent = { [T in Topic]: { topic: T; node: string; answer?: Answers[T]; error?: string } }[Topic];

type ServerEvent =
  | { topic: "heartbeat"; title: string }
  | { topic: "clusters"; clusters: Summary[] | null; problem: string | null }
  | { topic: "cluster"; cluster: Cluster }
  | { topic: "denials"; denials: Denials }
  | { topic: "asked"; about: Topic; nodes: string[]; of: number }
  | { topic: "backups"; answer?: Archive; error?: string }
  | NodeEvent;

type Change =
  | { kind: "scale"; shards: number | null; replicas: number | null }
  | { kind: "pauseMoves"; paused: boolean }
  | { kind: "switchover"; shard: number; to: string }
  | { kind: "cancelSwitchover"; shard: number }
  | { kind: "backup" };

interface Plan {
  moves: { from: number; to: number; slots: number; bytes: number; ranges: string }[];
  shards: { index: number; isRemoved: boolean; slots: number; usedBytes: number; maxBytes: number | null }[];
  bytesPerSecond: number | null;
  notes: string[];
}

interface Preview {
  change: Change;
  version: string;
  plan: Plan | null;
  command: string;
  refusal: string | null;
}

// The page's own types.

/** A severity level. Each level has a colour and a symbol. */
type Level = "good" | "busy" | "warn" | "bad" | "idle";

interface Tag {
  name: string;
  attributes: Attributes;
  children: (Tag | string)[];
}

interface Attributes {
  style?: Record<string, string | number>;
  on?: { [E in keyof HTMLElementEventMap]?: (event: HTMLElementEventMap[E]) => void };
  /** Called with the element after each update. */
  after?: (element: Element) => void;
  [name: string]: unknown;
}

type Content = Tag | string | false | null | undefined | Content[];

/** A tab on the cluster page. */
interface View {
  title: string;
  /** The topics to query while the tab is visible. */
  topics: (cluster: Cluster) => (Topic | "backups")[];
  render: (cluster: Cluster) => Content;
}
