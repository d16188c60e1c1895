// The dialog in which a change is previewed and confirmed.

import { apply, preview } from "./api.js";
import { entered, h } from "./dom.js";
import { state, update } from "./store.js";
import { consequences } from "./views/plan.js";
import { banner, button, note } from "./widgets.js";

/** @type {{change: Change, preview?: Preview, error?: string, isApplying?: boolean, isCopied?: boolean} | undefined} */
let open;

/** @param {unknown} error */
const textOf = (error) => (error instanceof Error ? error.message : String(error));

/** @param {Cluster} cluster @param {Change} change */
function isUnchanged(cluster, change) {
  if (change.kind !== "scale") return false;
  const { shardCount, replicas } = cluster;
  return (change.shards ?? shardCount) === shardCount && (change.replicas ?? replicas) === replicas;
}

/** Opens the dialog, or gives it another change. A late answer only reaches the change that it is about.
 * @param {Cluster} cluster @param {Change} change */
async function propose(cluster, change) {
  /** @type {typeof open} */
  const own = { change };
  open = own;
  update();
  if (isUnchanged(cluster, change)) return;
  try {
    own.preview = await preview(cluster.id, change);
  } catch (error) {
    own.error = textOf(error);
  }
  update();
}

export function closeDialog() {
  // The browser then gives the focus back to the button that has opened it.
  document.querySelector("dialog")?.close();
  open = undefined;
  update();
}

/** @param {Cluster} cluster */
async function confirm(cluster) {
  const own = open;
  if (!own?.preview || own.isApplying) return;
  own.isApplying = true;
  update();
  try {
    await apply(cluster.id, own.preview);
    if (open === own) closeDialog();
    if (own.change.kind === "backup") location.hash = `#/${cluster.id}/backups`;
  } catch (error) {
    Object.assign(own, { error: textOf(error), isApplying: false });
    update();
  }
}

/**
 * A button that proposes a change. It is disabled for a user who may not make that.
 * @param {Cluster} cluster @param {string} label @param {Change} change @param {Attributes} [attributes]
 */
export function action(cluster, label, change, attributes) {
  const { denials } = state.shown;
  const denial = change.kind === "backup" ? denials?.backup : denials?.change;
  const disabled = !denials || cluster.isDeleted || Boolean(denial);
  return button(label, () => propose(cluster, change), { disabled, title: denial, "data-action": true, ...attributes });
}

/** @param {Cluster} cluster @param {Change} change @returns {[title: string, verb: string, text?: string]} */
function words(cluster, change) {
  switch (change.kind) {
    case "scale":
      return [`Scale ${cluster.name}`, "Apply"];
    case "pauseMoves":
      return change.paused
        ? ["Pause the moves of slots?", "Pause", "Moves that have begun are completed. No further one begins."]
        : ["Resume the moves of slots?", "Resume", "Slots move again while clients go on."];
    case "switchover":
      return [
        `Have ${change.to} lead shard ${change.shard}?`,
        "Switch over",
        "Writes wait until it has all of the data, and go on there. None is lost or refused.",
      ];
    case "cancelSwitchover":
      return [
        `Cancel the switchover of shard ${change.shard}?`,
        "Cancel it",
        "The master stays, unless it has changed already.",
      ];
    case "backup":
      return [
        `Back up ${cluster.name} now?`,
        "Back up",
        "The backup goes to the store of spec.backup while clients go on.",
      ];
  }
}

/** @param {Cluster} cluster @param {Change & {kind: "scale"}} change */
function scaleFields(cluster, change) {
  /** @param {"shards" | "replicas"} name @param {string} label @param {number} now @param {number} min @param {number} max */
  const field = (name, label, now, min, max) => {
    const input = (/** @type {Event} */ event) => {
      const next = { ...change, [name]: Number(entered(event)) };
      const { form } = /** @type {HTMLInputElement} */ (event.target);
      if (form?.checkValidity()) return propose(cluster, next);
      open = { change: next, error: "a cluster has 1 to 1024 shards, and each has 0 to 8 replicas" };
      return update();
    };
    const attributes = { type: "number", required: true, min, max, value: now, on: { input } };
    return h("label", {}, label, h("input", attributes), h("small", {}, `now ${now}`));
  };
  const shards = field("shards", "Shards", cluster.shardCount, 1, 1024);
  return h("div.fields", {}, shards, field("replicas", "Replicas of each", cluster.replicas, 0, 8));
}

/** @param {Cluster} cluster */
export function dialog(cluster) {
  const own = open;
  if (!own) return undefined;
  const { change, preview: previewed, isApplying } = own;
  const [title, verb, text] = words(cluster, change);
  const error = own.error ?? previewed?.refusal;
  const copy = async () => {
    await navigator.clipboard.writeText(previewed?.command ?? "");
    update(() => Object.assign(own, { isCopied: true }));
  };
  const waiting = isUnchanged(cluster, change) ? "Change a number to see what would happen." : "Previewing…";
  const form = h(
    "form",
    // Enter in a field must not apply what nobody has read.
    { on: { submit: (event) => event.preventDefault() } },
    h("h2", { id: "dialog-title" }, title),
    text && h("p", {}, text),
    change.kind === "scale" && scaleFields(cluster, change),
    h(
      "div.stack",
      { "aria-live": "polite" },
      !previewed && !error && note(waiting),
      previewed && consequences(cluster, previewed),
      error && banner({ level: "bad", title: "This cannot be done", cause: error }),
    ),
    previewed && h("div.command", {}, h("code", {}, previewed.command), button(own.isCopied ? "Copied" : "Copy", copy)),
    h(
      "footer",
      {},
      button("Close", closeDialog),
      button(verb, () => confirm(cluster), { class: "primary", disabled: !previewed || Boolean(error) || isApplying }),
    ),
  );
  const after = (/** @type {Element} */ element) => {
    if (element instanceof HTMLDialogElement && !element.open) element.showModal();
  };
  return h("dialog", { "aria-labelledby": "dialog-title", on: { cancel: closeDialog }, after }, form);
}
