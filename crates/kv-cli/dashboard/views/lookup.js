// Looks up one key's type, TTL, size and shard.

import { lookUp, textOf } from "../api.js";
import { h } from "../dom.js";
import { bytes, duration } from "../format.js";
import { state, update } from "../store.js";
import { banner, name, note, panel, table } from "../widgets.js";

/** A late reply only updates the lookup that requested it. @param {Cluster} cluster @param {SubmitEvent} event */
async function submit(cluster, event) {
  event.preventDefault();
  const key = String(new FormData(/** @type {HTMLFormElement} */ (event.target)).get("key"));
  /** @type {typeof state.shown.lookup} */
  const own = {};
  state.shown.lookup = own;
  update();
  try {
    own.details = await lookUp(cluster.id, key);
  } catch (error) {
    own.error = textOf(error);
  }
  update();
}

function result() {
  const { lookup } = state.shown;
  if (lookup?.error) return banner({ level: "warn", title: "The key cannot be looked up", cause: lookup.error });
  if (!lookup?.details) return lookup && note("Loading…");
  const { key, slot, shard, master, found } = lookup.details;
  const place = `slot ${slot} on shard ${shard} (${master})`;
  if (found.length === 0) return h("p", {}, name(key), ` does not exist in any database. It would be in ${place}.`);
  const rows = found.map((one) => [
    one.type,
    one.ttlMs === null ? "none" : duration(one.ttlMs),
    bytes(one.bytes),
    String(one.db),
  ]);
  return [h("p", {}, name(key), ` is in ${place}.`), table(["Type", ">TTL", ">Memory", ">Database"], rows)];
}

/** @param {Cluster} cluster */
export function lookupPanel(cluster) {
  const field = h("input", {
    name: "key",
    "aria-label": "Key name",
    placeholder: "Exact key name",
    autocomplete: "off",
    autocapitalize: "off",
    spellcheck: "false",
  });
  return panel(
    "Look up a key",
    note("write binary bytes as \\xff"),
    h("form.line.lookup", { on: { submit: (event) => submit(cluster, event) } }, field, h("button", {}, "Look up")),
    h("div.stack", { "aria-live": "polite" }, result()),
  );
}
