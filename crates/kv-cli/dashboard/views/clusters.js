// The cluster list, with unhealthy clusters first.

import { entered, h } from "../dom.js";
import { bytes, compact, count } from "../format.js";
import { condition, findings, rank, stateOf } from "../health.js";
import { update } from "../store.js";
import { badge, banner, empty, figures, message, note } from "../widgets.js";

/** With more clusters than this, the page has a filter. */
const FEW = 8;

let filter = "";

/** @param {Summary} cluster */
function row(cluster) {
  const found = findings(cluster);
  const doing = found.length === 0 && condition(cluster, "Progressing", "True");
  const title = h("h2", {}, h("a", { href: `#/${cluster.id}` }, cluster.name), badge(stateOf(cluster)));
  const numbers = figures([
    ["Masters", cluster.masters || "–"],
    ["Nodes", cluster.ready || "–"],
    ["Keys", compact(cluster.keys)],
    [cluster.hasTiering ? "Data" : "Memory", bytes(cluster.usedBytes)],
    ["Commands/s", compact(cluster.commandsPerSecond)],
  ]);
  const head = h("div.summary", {}, h("div", {}, title, note(cluster.place)), numbers);
  return h("li.panel", {}, head, found.slice(0, 2).map(banner), doing && h("p", {}, message(doing.message)));
}

/** @param {Summary[]} clusters */
export function clustersPage(clusters) {
  const ranked = clusters.map((cluster) => ({ cluster, place: rank(cluster) }));
  ranked.sort((a, b) => a.place - b.place || a.cluster.name.localeCompare(b.cluster.name, "en", { numeric: true }));
  const unwell = ranked.filter(({ place }) => place < 2).length;
  const input = (/** @type {Event} */ event) => {
    filter = entered(event);
    update();
  };
  const hasFilter = clusters.length > FEW;
  const shown = ranked.filter(({ cluster }) => !hasFilter || `${cluster.place}/${cluster.name}`.includes(filter));
  const verdict = unwell > 0 ? `${unwell} ${unwell === 1 ? "needs" : "need"} attention` : "none needs attention";
  return [
    h(
      "div.head",
      {},
      h("div", {}, h("h1", {}, "All clusters"), note(`${count(clusters.length, "cluster")}, ${verdict}`)),
      hasFilter &&
        h("input", { type: "search", "aria-label": "Filter", placeholder: "Filter", value: filter, on: { input } }),
    ),
    clusters.length === 0 && empty("No clusters yet. New clusters appear here automatically."),
    h(
      "ul.stack.clusters",
      {},
      shown.map(({ cluster }) => row(cluster)),
    ),
  ];
}
