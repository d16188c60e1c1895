// The cluster page: its state, problems and actions, and a tab for each view.

import { action, dialog, pauseAction } from "../actions.js";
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

/** The topics to query for a view. Once started, the charts keep updating in every view.
 * @param {Cluster} cluster @param {string} name */
export function topicsOf(cluster, name) {
  const { denials, asked } = state.shown;
  if (!denials || denials.nodes) return [];
  const topics = (VIEWS.get(name) ?? overview).topics(cluster);
  return [...new Set(asked.load ? [...load.topics(cluster), ...topics] : topics)];
}

/** @param {Cluster} cluster */
function rights(cluster) {
  const { change, nodes } = state.shown.denials ?? {};
  const limits = [
    change && `changes are disabled: ${change}`,
    nodes && `load, keys, slow commands, clients and the list of backups are hidden: ${nodes}`,
    ...cluster.hidden,
  ].flatMap((text) => (text ? [h("li", {}, message(text))] : []));
  const title = change ? "Read-only: your permissions are limited" : "Some information is hidden";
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
    (areMovesPaused || Boolean(cluster.moved)) && pauseAction(cluster),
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
