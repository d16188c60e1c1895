// Client connections across all proxies and nodes, grouped by application.

import { bytes, count, number, span, sum } from "../format.js";
import { answers, state } from "../store.js";
import { fromNodes, internalToggle, name, note, nothing, panel, table } from "../widgets.js";

/** Maximum number of rows. */
const ROWS = 100;

/** Merges the client groups of all nodes. Each shows the last command of its most recently active connection. */
function groups() {
  /** @type {Map<string, ClientGroup[]>} */
  const same = new Map();
  for (const group of answers("clients").flatMap(({ answer }) => answer.groups)) {
    const key = [group.host, group.name, group.user, group.library, group.isAtProxy, group.isInternal].join(" ");
    same.set(key, [...(same.get(key) ?? []), group]);
  }
  const joined = [...same.values()].map((all) => ({
    ...all.reduce((a, b) => (b.idle < a.idle ? b : a)),
    connections: sum(all, (group) => group.connections),
    blocked: sum(all, (group) => group.blocked),
    bytes: sum(all, (group) => group.bytes),
    errors: all.some((group) => group.errors !== null) ? sum(all, (group) => group.errors ?? 0) : null,
  }));
  return joined.sort(
    (a, b) =>
      Number(a.isInternal) - Number(b.isInternal) || (b.errors ?? 0) - (a.errors ?? 0) || b.connections - a.connections,
  );
}

/** @param {Cluster} cluster */
function list(cluster) {
  const { showsInternal, shard } = state.shown;
  const shown = groups()
    .filter((group) => showsInternal || !group.isInternal)
    .slice(0, ROWS);
  const rows = shown.map((group) => [
    group.name ? name(group.name) : "(unnamed)",
    (group.isAtProxy ? "Proxies" : "Nodes") + (group.isInternal ? " (internal)" : ""),
    group.host,
    name(group.user),
    group.library ? name(group.library) : "–",
    number(group.connections),
    group.errors === null ? "–" : number(group.errors),
    number(group.blocked),
    bytes(group.bytes),
    `${group.command.replace("|", " ").toUpperCase()}, ${span(group.idle * 1000)} ago`,
  ]);
  const all = sum(answers("clients"), ({ answer }) => answer.connections);
  const internal = sum(answers("clients"), ({ answer }) => answer.internal);
  const left = all - (showsInternal ? 0 : internal) - sum(shown, (group) => group.connections);
  const headings = [
    "Name",
    "Connected to",
    "Host",
    "User",
    "Library",
    ">Connections",
    ">Errors",
    ">Blocked",
    ">Buffers",
    "Last command",
  ];
  return panel(
    "Connections",
    [note(count(all - internal, "application connection")), internalToggle(internal, "connection")],
    rows.length > 0 ? table(headings, rows) : nothing("clients", "No application is connected."),
    left > 0 && note(`${count(left, "connection")} in smaller groups not shown.`),
    cluster.proxy && shard !== undefined && note("Clear the shard number to include the clients of the proxies."),
  );
}

/** @type {View} */
export const clients = {
  title: "Clients",
  topics: () => ["clients"],
  render: (cluster) => fromNodes(cluster, "clients", () => list(cluster)),
};
