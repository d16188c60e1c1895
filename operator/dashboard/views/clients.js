// Client connections across all nodes, grouped by application.

import { bytes, count, number, span, sum } from "../format.js";
import { answers } from "../store.js";
import { fromNodes, name, note, nothing, panel, table } from "../widgets.js";

/** Maximum number of rows. */
const ROWS = 100;

/** Merges the client groups of all nodes. Each shows the last command of its most recently active connection. */
function groups() {
  /** @type {Map<string, ClientGroup[]>} */
  const same = new Map();
  for (const group of answers("clients").flatMap(({ answer }) => answer.groups)) {
    const key = [group.host, group.name, group.user, group.library].join(" ");
    same.set(key, [...(same.get(key) ?? []), group]);
  }
  const joined = [...same.values()].map((all) => ({
    ...all.reduce((a, b) => (b.idle < a.idle ? b : a)),
    connections: sum(all, (group) => group.connections),
    blocked: sum(all, (group) => group.blocked),
    bytes: sum(all, (group) => group.bytes),
  }));
  return joined.sort((a, b) => b.connections - a.connections);
}

/** @param {Cluster} cluster */
function list(cluster) {
  const shown = groups().slice(0, ROWS);
  const rows = shown.map((group) => [
    group.name ? name(group.name) : "–",
    group.host,
    name(group.user),
    group.library ? name(group.library) : "–",
    number(group.connections),
    number(group.blocked),
    bytes(group.bytes),
    `${group.command.replace("|", " ").toUpperCase()}, ${span(group.idle * 1000)} ago`,
  ]);
  const all = sum(answers("clients"), ({ answer }) => answer.connections);
  const left = all - sum(shown, (group) => group.connections);
  const headings = ["Name", "Host", "User", "Library", ">Connections", ">Blocked", ">Buffers", "Last command"];
  return panel(
    "Node connections",
    note(count(all, "connection")),
    rows.length > 0 ? table(headings, rows) : nothing("clients", "No node has responded."),
    left > 0 && note(`${count(left, "connection")} in smaller groups not shown.`),
    cluster.proxy && note("Proxy clients share the proxy's connections. See the overview for their count."),
  );
}

/** @type {View} */
export const clients = {
  title: "Clients",
  topics: () => ["clients"],
  render: (cluster) => fromNodes(cluster, "clients", () => list(cluster)),
};
