// The slow commands of all nodes in one list.

import { h } from "../dom.js";
import { age, duration, moment } from "../format.js";
import { answers, update } from "../store.js";
import { button, fromNodes, name, note, nothing, panel, table } from "../widgets.js";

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

function list() {
  const all = answers("slow").flatMap(({ node, answer }) => answer.entries.map((entry) => ({ node, ...entry })));
  all.sort((a, b) => b[order] - a[order] || b.id - a.id);
  const rows = all
    .slice(0, ROWS)
    .map((entry) => [
      h("span", { title: moment(entry.time * 1000) }, `${age(entry.time * 1000)} ago`),
      duration(entry.micros / 1000),
      h("span.name", {}, entry.command),
      [entry.keys.map((key, index) => [index > 0 && ", ", name(key)]), entry.hasMoreKeys && ", …"],
      entry.node,
      [entry.client && [name(entry.client), " "], h("span.note", {}, entry.address)],
    ]);
  return panel(
    "Slow commands",
    h("div.choices", { role: "group", "aria-label": "Order" }, choice("Latest", "time"), choice("Slowest", "micros")),
    rows.length > 0
      ? table(["When", ">Duration", "Command", "Keys", "Node", "Client"], rows)
      : nothing("slow", "No command was slower than slowlog-log-slower-than."),
    note("Arguments other than keys are not shown."),
  );
}

/** @type {View} */
export const slow = {
  title: "Slow commands",
  topics: () => ["slow"],
  render: (cluster) => fromNodes(cluster, "slow", list),
};
