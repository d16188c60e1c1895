// Page layout and routing. The URL fragment `#/` shows all clusters, and `#/ID/VIEW` shows one cluster.

import { closeDialog } from "./actions.js";
import { subscribe } from "./api.js";
import { h, render } from "./dom.js";
import { clock } from "./format.js";
import { stateOf } from "./health.js";
import { CHARTED, PERIOD_MS } from "./samples.js";
import { changes, forgetCluster, receive, state, update } from "./store.js";
import { clusterPage, topicsOf } from "./views/cluster.js";
import { clustersPage } from "./views/clusters.js";
import { badge, banner, button, empty } from "./widgets.js";

/** The page is stale after this long without an event. The server sends one at least every 2 seconds. */
const SILENCE_MS = 6000;

const root = /** @type {HTMLElement} */ (document.getElementById("page"));
const systemIsDark = matchMedia("(prefers-color-scheme: dark)");

function readRoute() {
  const [, id = "", view = ""] = location.hash.split("/");
  return { id, view };
}

let route = readRoute();
let isScheduled = false;

/** @returns {import("./health.js").Finding | undefined} */
function staleness() {
  if (Date.now() - state.heardAt > SILENCE_MS) {
    return {
      level: "bad",
      title: `This page is out of date: last updated at ${clock(state.heardAt)}`,
      cause: "the dashboard server is not responding",
      remedy: "If it has exited, restart it and open the new URL.",
    };
  }
  return state.problem ? { level: "bad", title: "This page is out of date", cause: state.problem } : undefined;
}

function themeButton() {
  const { dataset } = document.documentElement;
  dataset.theme = localStorage.getItem("theme") ?? (systemIsDark.matches ? "dark" : "light");
  const other = dataset.theme === "dark" ? "light" : "dark";
  const click = () => update(() => localStorage.setItem("theme", other));
  return button(other === "dark" ? "Dark" : "Light", click, { class: "quiet", "aria-label": `Use the ${other} theme` });
}

/** @param {Cluster | undefined} cluster */
function content(cluster) {
  if (cluster) return clusterPage(cluster, route.view);
  if (!state.clusters) return empty("Loading…");
  if (!route.id) return clustersPage(state.clusters);
  return empty("Cluster not found. ", h("a", { href: "#/" }, "Show all clusters"));
}

function draw() {
  isScheduled = false;
  const isListed = state.clusters?.some(({ id }) => id === route.id) ?? true;
  const cluster = isListed ? state.shown.cluster : undefined;
  const stale = staleness();
  const live = badge(stale ? { word: "Out of date", level: "bad" } : { word: "Live", level: "good" });
  const bar = h(
    "header.bar",
    {},
    h("a.brand", { href: "#/" }, h("img", { src: "icon.svg", alt: "" }), "kvcluster"),
    h("a", { href: "#/" }, "All clusters"),
    h("span.note.where", {}, state.title),
    h("span", { role: "status" }, live),
    themeButton(),
  );
  const main = h(
    "main.stack",
    {},
    stale && banner(stale),
    h("div.stack", { class: stale && "stale" }, content(cluster)),
  );
  render(root, [bar, main]);
  document.title = cluster ? `${cluster.name}: ${stateOf(cluster).word} · kvcluster` : "kvcluster";
}

/** Subscribes to the current view's topics. Browsers limit connections per server, so a hidden tab stays connected only to update its charts. */
function listen() {
  const { cluster, shard } = state.shown;
  const wanted = cluster ? topicsOf(cluster, route.view) : [];
  // Cancel a full scan, which would otherwise restart from the beginning.
  if (document.hidden && wanted.includes("allKeys")) state.shown.scansAll = false;
  const topics = wanted.filter((topic) => !document.hidden || CHARTED.includes(topic));
  const query = `cluster=${encodeURIComponent(route.id)}&topics=${topics.join(",")}&shard=${shard ?? ""}`;
  subscribe(document.hidden && !topics.includes("load") ? undefined : query, receive);
}

changes.addEventListener("change", () => {
  listen();
  if (!isScheduled) requestAnimationFrame(draw);
  isScheduled = true;
});
addEventListener("hashchange", () => {
  const next = readRoute();
  if (next.id !== route.id) forgetCluster();
  route = next;
  state.shown.scansAll = false;
  closeDialog();
});
document.addEventListener("visibilitychange", () => {
  // A hidden tab may have been unsubscribed, so a lack of events does not mean that the server is down.
  if (!document.hidden && !document.querySelector(".stale")) state.heardAt = Date.now();
  update();
});
addEventListener("resize", () => update());
systemIsDark.addEventListener("change", () => update());
setInterval(() => {
  const { cluster, samples, asked } = state.shown;
  update(() => cluster && samples.record(cluster, asked.load?.nodes ?? []));
}, PERIOD_MS);
update();
