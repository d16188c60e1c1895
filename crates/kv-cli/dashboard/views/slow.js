// The slow commands of all proxies and nodes in one list.

import { h } from "../dom.js";
import { age, duration, moment } from "../format.js";
import { answers, state, update } from "../store.js";
import { button, fromNodes, internalToggle, name, note, nothing, panel, table } from "../widgets.js";

/** Maximum number of rows. */
const ROWS = 100;

/** @type {"time" | "micros"} */
let order = "time";

/** @param {string} label @param {typeof order} by */
function choice(label, by) {
  const choose = () => {
    order = by;
    update();
  };
  return button(label, choose, { "aria-pressed": String(order === by) });
}

/** @typedef {SlowCommand & {node: string, execution?: SlowCommand & {node: string}}} Row */

/** All log entries. A request that both a proxy and a node logged becomes one row, unless its client is ambiguous. */
function entries() {
  /** @type {Row[]} */
  const all = answers("slow").flatMap(({ node, answer }) => answer.entries.map((entry) => ({ node, ...entry })));
  const request = (/** @type {Row} */ row) => `${row.command} ${row.keys[0]}`;
  /** @type {Map<string, Row[]>} */
  const atProxies = new Map();
  for (const row of all.filter(({ origin }) => origin === "proxy")) {
    atProxies.set(request(row), [...(atProxies.get(request(row)) ?? []), row]);
  }
  return all.filter((row) => {
    if (row.origin !== "forwarded") return true;
    const fits = (/** @type {Row} */ other) =>
      !other.execution && other.micros >= row.micros && Math.abs(other.time - row.time) <= 1;
    const [match, ...others] = atProxies.get(request(row))?.filter(fits) ?? [];
    if (!match || others.some((other) => other.address !== match.address)) return true;
    match.execution = row;
    return false;
  });
}

/** @param {Row} row */
function cells(row) {
  const execution = row.origin === "proxy" ? row.execution : row;
  const { keys, hasMoreKeys, node } = execution ?? row;
  const client = [row.client && [name(row.client), " "], h("span.note", {}, row.address)];
  return [
    h("span.name", {}, row.command),
    keys.length > 0 ? [keys.map((key, index) => [index > 0 && ", ", name(key)]), hasMoreKeys && ", …"] : "–",
    row.origin === "proxy" ? duration(row.micros / 1000) : "–",
    execution ? duration(execution.micros / 1000) : "–",
    h("span", { title: moment(row.time * 1000) }, `${age(row.time * 1000)} ago`),
    node,
    row.origin === "forwarded" ? "through a proxy" : h("p", {}, client, row.origin === "internal" && " (internal)"),
  ];
}

function list() {
  const all = entries().sort((a, b) => b[order] - a[order] || b.id - a.id);
  const ofApplications = all.filter(({ origin }) => origin !== "internal");
  const rows = (state.shown.showsInternal ? all : ofApplications).slice(0, ROWS).map(cells);
  return panel(
    "Slow commands",
    [
      internalToggle(all.length - ofApplications.length, "command"),
      h("div.choices", { role: "group", "aria-label": "Order" }, choice("Latest", "time"), choice("Slowest", "micros")),
    ],
    rows.length > 0
      ? table(["Command", "Keys", ">At proxy", ">On node", "When", "Logged by", "Client"], rows)
      : nothing("slow", "The slow logs contain no application commands."),
    note(
      "The time at the proxy includes the network and any wait for the node. Arguments other than keys are not shown.",
    ),
  );
}

/** @type {View} */
export const slow = {
  title: "Slow commands",
  topics: () => ["slow"],
  render: (cluster) => fromNodes(cluster, "slow", list),
};
