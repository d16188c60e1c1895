// The dialog in which a change is previewed and confirmed.

import { apply, preview, textOf } from "./api.js";
import { entered, h } from "./dom.js";
import { state, update } from "./store.js";
import { consequences } from "./views/plan.js";
import { banner, button, copyable, note } from "./widgets.js";

/** @type {{change: Change, preview?: Preview, error?: string, isApplying?: boolean} | undefined} */
let open;

/** @param {Cluster} cluster @param {Change} change */
function isUnchanged(cluster, change) {
  if (change.kind !== "scale") return false;
  const { shardCount, replicas } = cluster;
  return (change.shards ?? shardCount) === shardCount && (change.replicas ?? replicas) === replicas;
}

/** Opens the dialog, or replaces its pending change. A late preview only updates the change that requested it.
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
  // Closing the dialog natively returns focus to the button that opened it.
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
 * A button that proposes a change. It is disabled if the user lacks permission.
 * @param {Cluster} cluster @param {string} label @param {Change} change @param {Attributes} [attributes]
 */
export function action(cluster, label, change, attributes) {
  const { denials } = state.shown;
  const denial = change.kind === "backup" ? denials?.backup : denials?.change;
  const disabled = !denials || cluster.isDeleted || Boolean(denial);
  return button(label, () => propose(cluster, change), { disabled, title: denial, "data-action": true, ...attributes });
}

/** The button that pauses or resumes slot migration. @param {Cluster} cluster */
export function pauseAction(cluster) {
  const paused = !cluster.areMovesPaused;
  return action(cluster, `${paused ? "Pause" : "Resume"} migration`, { kind: "pauseMoves", paused });
}

/** @param {Cluster} cluster @param {Change} change @returns {[title: string, verb: string, text?: string]} */
function words(cluster, change) {
  switch (change.kind) {
    case "scale":
      return [`Scale ${cluster.name}`, "Apply"];
    case "pauseMoves":
      return change.paused
        ? ["Pause slot migration?", "Pause", "Migrations in progress will finish, but no new ones will start."]
        : ["Resume slot migration?", "Resume", "The cluster keeps serving clients while slots migrate."];
    case "switchover":
      return [
        `Make ${change.to} the master of shard ${change.shard}?`,
        "Switch over",
        "Writes pause until the new master has caught up. No writes are lost or rejected.",
      ];
    case "cancelSwitchover":
      return [
        `Cancel the switchover of shard ${change.shard}?`,
        "Cancel switchover",
        "The current master keeps its role, unless the switchover has already happened.",
      ];
    case "backup":
      return [
        `Back up ${cluster.name} now?`,
        "Back up",
        "The backup is written to the store in spec.backup. The cluster keeps serving clients.",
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
      open = { change: next, error: "enter 1 to 1024 shards, and 0 to 8 replicas per shard" };
      return update();
    };
    const attributes = { type: "number", required: true, min, max, value: now, on: { input } };
    return h("label", {}, label, h("input", attributes), h("small", {}, `currently ${now}`));
  };
  const shards = field("shards", "Shards", cluster.shardCount, 1, 1024);
  return h("div.fields", {}, shards, field("replicas", "Replicas per shard", cluster.replicas, 0, 8));
}

/** @param {Cluster} cluster */
export function dialog(cluster) {
  const own = open;
  if (!own) return undefined;
  const { change, preview: previewed, isApplying } = own;
  const [title, verb, text] = words(cluster, change);
  const error = own.error ?? previewed?.refusal;
  const waiting = isUnchanged(cluster, change) ? "Change a number to see what would happen." : "Previewing…";
  const form = h(
    "form",
    // Pressing Enter in a field must not apply a change that the user has not reviewed.
    { on: { submit: (event) => event.preventDefault() } },
    h("h2", { id: "dialog-title" }, title),
    text && h("p", {}, text),
    change.kind === "scale" && scaleFields(cluster, change),
    h(
      "div.stack",
      { "aria-live": "polite" },
      !previewed && !error && note(waiting),
      previewed && consequences(cluster, previewed),
      error && banner({ level: "bad", title: "Cannot apply this change", cause: error }),
    ),
    previewed && copyable(previewed.command),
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
