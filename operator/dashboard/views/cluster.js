// The frame of one cluster: its state, what is wrong, its actions, and a tab for each view.

import { action, dialog } from "../actions.js";
import { h } from "../dom.js";
import { count } from "../format.js";
import { findings, stateOf } from "../health.js";
import { state } from "../store.js";
import { badge, banner, facts, message } from "../widgets.js";
import { backups } from "./backups.js";
import { clients } from "./clients.js";
import { failovers } from "./failovers.js";
import { keys } from "./keys.js";
import { load } from "./load.js";
import { overview } from "./overview.js";
import { slots } from "./slots.js";
import { slow } from "./slow.js";

/** @type {Map<string, View>} */
const VIEWS = new Map(Object.entries({ overview, slots, load, keys, slow, clients, failovers, backups }));

/** What the nodes are asked for a view. Charts that have begun go on in all views.
 * @param {Cluster} cluster @param {string} name */
export function topicsOf(cluster, name) {
  const { denials, asked } = state.shown;
  if (!denials || denials.nodes) return [];
  const topics = (VIEWS.get(name) ?? overview).topics(cluster);
  return [...new Set(asked.load ? ["load", ...topics] : topics)];
}

/** @param {Cluster} cluster */
function rights(cluster) {
  const { change, nodes } = state.shown.denials ?? {};
  const limits = [
    change && `nothing can be changed: ${change}`,
    nodes && `load, keys, slow commands, clients and the list of backups are hidden: ${nodes}`,
    ...cluster.hidden,
  ].flatMap((text) => (text ? [h("li", {}, message(text))] : []));
  const title = change ? "Read-only: your rights limit this page" : "Some things are not shown";
  return limits.length > 0 && h("details.rights", {}, h("summary", {}, title), h("ul", {}, limits));
}

/** @param {Cluster} cluster @param {string} name */
export function clusterPage(cluster, name) {
  const view = VIEWS.get(name) ?? overview;
  const { shardCount: shards, replicas, areMovesPaused } = cluster;
  const spec = [count(shards, "shard"), `${count(replicas, "replica")} each`, cluster.topology, cluster.acknowledge];
  const actions = h(
    "div.toolbar",
    {},
    action(cluster, `${areMovesPaused ? "Resume" : "Pause"} moves`, { kind: "pauseMoves", paused: !areMovesPaused }),
    cluster.hasBackups && action(cluster, "Back up", { kind: "backup" }),
    action(cluster, "Scale", { kind: "scale", shards: null, replicas: null }, { class: "primary" }),
  );
  const title = h("div.title", {}, h("h1", {}, cluster.name), h("span", { role: "status" }, badge(stateOf(cluster))));
  const tabs = [...VIEWS].map(([path, one]) =>
    h("a", { href: `#/${cluster.id}/${path}`, "aria-current": one === view && "page" }, one.title),
  );
  return [
    h("div.head", {}, h("div", {}, title, facts([cluster.place, ...spec])), actions),
    rights(cluster),
    h("div.stack", {}, findings(cluster).map(banner)),
    h("nav.tabs", { "aria-label": "Views" }, tabs),
    h("div.stack", {}, view.render(cluster)),
    dialog(cluster),
  ];
}
