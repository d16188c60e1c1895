// Components shared by several views.

import { entered, h } from "./dom.js";
import { age, count, sentence } from "./format.js";
import { answers, askShard, state, update } from "./store.js";

/** A shape for each level, so that levels are not distinguished by colour alone. @type {Record<Level, string>} */
const SYMBOLS = {
  good: "M3 8.5l3.2 3L13 4.5",
  busy: "M13 8a5 5 0 1 1-1.6-3.7M12 1.5v3.2H8.8",
  warn: "M8 2l6.5 11.5h-13zM8 6.8v2.4M8 11.3v.1",
  bad: "M4 4l8 8M12 4l-8 8",
  idle: "M4 8h8",
};

/** @param {Level} level */
export function symbol(level) {
  const attributes = { class: level, viewBox: "0 0 16 16", "aria-hidden": "true" };
  return h("svg.symbol", attributes, h("path", { d: SYMBOLS[level] }));
}

/** @param {{word: string, level: Level}} what */
export const badge = ({ word, level }) => h("span.badge", { class: level }, symbol(level), word);

/** @param {string} title @param {Content} aside shown opposite the title @param {Content[]} content */
export function panel(title, aside, ...content) {
  const head = h("header", {}, h("h2", {}, title), h("div.aside", {}, aside));
  return h("section.panel", { "aria-label": title }, head, content);
}

/** @param {Content[]} text */
export const note = (...text) => h("p.note", {}, text);

/** @param {Content[]} text */
export const empty = (...text) => h("p.empty", {}, text);

/** Joins short facts into one line, skipping empty ones. @param {(string | 0 | false | null | undefined)[]} all */
export const facts = (all) => all.some(Boolean) && note(all.filter(Boolean).join(" · "));

/** Prevents line breaks inside node names. @param {string} text */
export const unbroken = (text) =>
  text
    .split(/(\b[a-z][-a-z0-9]{0,24}-\d+-\d+\b)/)
    .map((part, index) => (index % 2 ? h("span.nowrap", {}, part) : part));

/** Renders a message, formatting text in backticks as code. @param {string} text */
export const message = (text) =>
  sentence(text)
    .split("`")
    .map((part, index) => (index % 2 ? h("code", {}, part) : unbroken(part)));

/** Renders a client-supplied name. @param {string} text */
export const name = (text) => (text ? h("bdi.name", {}, text) : h("em.note", {}, "(empty name)"));

/** Splits a message at the semicolons that are outside parentheses. @param {string} text */
const clauses = (text) => text.split(/; (?![^()]*\))/);

/** @param {import("./health.js").Finding} finding */
export function banner({ level, title, cause, remedy, since, effect }) {
  const lasts = since && [" ", h("span.note.nowrap", {}, `for ${age(since)}`)];
  const advice = remedy && h("p", {}, h("strong", {}, "What to do: "), message(remedy));
  const [first = "", ...details] = clauses(cause);
  const list = h(
    "ul",
    {},
    details.map((detail) => h("li", {}, message(detail))),
  );
  const isCollapsed = details.length > 1 && innerWidth < 700;
  const text = h(
    "div",
    {},
    h("p", {}, h("strong", {}, title), lasts, effect && h("strong", {}, ` · ${effect}`)),
    h("p", {}, message(first)),
    isCollapsed ? h("details", {}, h("summary", {}, "Details"), list) : details.length > 0 && list,
    advice,
  );
  return h("div.banner", { class: level }, symbol(level), text);
}

/** @param {[label: string, value: string, detail?: string][]} all */
export function figures(all) {
  const figure = (/** @type {(typeof all)[number]} */ [label, value, detail]) =>
    h("div", {}, h("dt", {}, label), h("dd", {}, value, detail && h("small", {}, ` ${detail}`)));
  return h("dl.figures", {}, all.map(figure));
}

/** A decorative bar for a value that is also shown as text. @param {number} share @param {Level} [level] */
export function meter(share, level) {
  const style = { width: `${Math.min(1, share || 0) * 100}%` };
  return h("span.meter", { class: level, "aria-hidden": "true" }, h("span", { style }));
}

/**
 * A table. A heading that begins with `>` marks a numeric column. On a narrow screen, each row of a table with
 * more than three columns becomes a block of labelled values.
 * @param {string[]} headings
 * @param {Content[][]} rows
 */
export function table(headings, rows) {
  const align = (/** @type {number} */ column) => headings[column]?.startsWith(">") && "number";
  const head = headings.map((text, column) => h("th", { class: align(column), scope: "col" }, text.replace(">", "")));
  const row = (/** @type {Content[]} */ cells) =>
    h(
      "tr",
      {},
      cells.map((cell, column) =>
        h("td", { class: align(column), "data-label": headings[column]?.replace(">", "") }, cell),
      ),
    );
  return h(
    "div.scroll",
    {},
    h(
      "table",
      { class: headings.length > 3 && "wide" },
      h("thead", {}, h("tr", {}, head)),
      h("tbody", {}, rows.map(row)),
    ),
  );
}

/** @param {string} label @param {() => void} click @param {Attributes} [attributes] */
export const button = (label, click, attributes) =>
  h("button", { type: "button", on: { click }, ...attributes }, label);

/** The text that was last copied to the clipboard. */
let copied = "";

/** Code with a button that copies it. @param {string} text */
export function copyable(text) {
  const copy = async () => {
    await navigator.clipboard.writeText(text);
    copied = text;
    update();
  };
  return h("div.command", {}, h("code", {}, text), button(copied === text ? "Copied" : "Copy", copy));
}

/** A button that shows or hides the cluster's own traffic. @param {number} amount @param {string} noun */
export function internalToggle(amount, noun) {
  const { shown } = state;
  const toggle = () => update(() => Object.assign(shown, { showsInternal: !shown.showsInternal }));
  const label = `${shown.showsInternal ? "Hide" : "Show"} ${count(amount, `internal ${noun}`)}`;
  return amount > 0 && button(label, toggle, { class: "quiet" });
}

/**
 * A field for the index of a shard.
 * @param {Cluster} cluster
 * @param {number | undefined} value
 * @param {string} placeholder
 * @param {(shard: number | undefined) => void} choose
 */
export function shardField(cluster, value, placeholder, choose) {
  const input = (/** @type {Event} */ event) => {
    const shard = cluster.shards.find(({ index }) => String(index) === entered(event));
    update(() => choose(shard?.index));
  };
  const after = (/** @type {Element} */ field) => {
    if (field instanceof HTMLInputElement && field !== document.activeElement) field.value = String(value ?? "");
  };
  const max = cluster.shards.length - 1;
  return h("label.inline", {}, "Shard", h("input", { type: "number", min: 0, max, placeholder, on: { input }, after }));
}

/** Banners that explain which nodes are missing from a view's data. @param {Topic} topic */
export function gaps(topic) {
  const { asked, replies } = state.shown;
  const { nodes = [], of = 0 } = asked[topic] ?? {};
  const errors = nodes.flatMap((node) => replies[topic]?.get(node)?.error ?? []);
  const causes = [...new Set(errors)];
  const cause = causes.slice(0, 3).join("; ") + (causes.length > 3 ? "; and more" : "");
  const title = `No data from ${errors.length} of ${nodes.length} queried instances`;
  return [
    errors.length > 0 && banner({ level: "warn", title, cause }),
    nodes.length < of &&
      banner({
        level: "idle",
        title: `Showing data from ${nodes.length} of ${count(of, "node")}`,
        cause:
          "their shards were the busiest when this view was opened. Enter a shard number to view a different shard.",
      }),
  ];
}

/** Whether any node has yet to send its first reply. @param {Topic} topic */
export function isAwaited(topic) {
  const { asked, replies } = state.shown;
  return asked[topic]?.nodes.some((node) => !replies[topic]?.has(node)) ?? true;
}

/** The placeholder for an empty table. @param {Topic} topic @param {string} text */
export function nothing(topic, text) {
  if (isAwaited(topic)) return empty("Loading…");
  return empty(isWhole(topic) ? text : "Nothing was found, but not all nodes have reported.");
}

/** Whether all nodes in the view's scope have replied. @param {Topic} topic */
export const isWhole = (topic) => answers(topic).length === state.shown.asked[topic]?.of;

/**
 * Renders a view that needs data from the nodes, or explains why the user cannot see it.
 * @param {Cluster} cluster
 * @param {Topic} topic
 * @param {() => Content} content
 */
export function fromNodes(cluster, topic, content) {
  const { denials, shard, asked } = state.shown;
  if (denials?.nodes) {
    return banner({
      level: "idle",
      title: "You do not have permission to view this",
      cause: `this data comes directly from the nodes, and ${denials.nodes}`,
    });
  }
  const scope = cluster.shards.length > 1 && h("div.toolbar", {}, shardField(cluster, shard, "all", askShard));
  return [scope, gaps(topic), asked[topic]?.of === 0 ? empty("There are no known nodes to query.") : content()];
}
