// The backup list and the recovery window.

import { entered, h } from "../dom.js";
import { age, bytes, duration, moment, number, percent } from "../format.js";
import { condition, findings } from "../health.js";
import { state, update } from "../store.js";
import { banner, copyable, empty, figures, message, meter, note, panel, table } from "../widgets.js";

/** Maximum number of backups listed. */
const ROWS = 100;

/** Draws the recovery window as a bar that shows backups and gaps. @param {NonNullable<Archive["contents"]>} contents */
function restorable({ restorableFrom: from, restorableUntil: until, gaps, backups: all }) {
  if (!from || !until) return empty("Nothing can be restored yet.");
  const length = Math.max(1, Date.parse(until) - Date.parse(from));
  const at = (/** @type {string} */ time) =>
    Math.max(0, Math.min(100, ((Date.parse(time) - Date.parse(from)) / length) * 100));
  const holes = gaps.map((gap) =>
    h("span.gap", { style: { left: `${at(gap.from)}%`, width: `${at(gap.until) - at(gap.from)}%` } }),
  );
  const marks = all.map(({ name, time }) => h("span.mark", { title: name, style: { left: `${at(time)}%` } }));
  return [
    h("div.span", { "aria-hidden": "true" }, holes, marks),
    h("div.line.wrap", {}, h("span", {}, `From ${moment(from)}`), h("span", {}, `until ${moment(until)}`)),
    gaps.map((gap) => note(`Except between ${moment(gap.from)} and ${moment(gap.until)}`)),
  ];
}

/** Formats nested objects as YAML, omitting null fields. @param {object} fields @returns {string[]} */
function yaml(fields) {
  return Object.entries(fields).flatMap(([field, value]) => {
    if (value === null) return [];
    const nested = typeof value === "object" ? yaml(value) : [];
    return nested.length > 0
      ? [`${field}:`, ...nested.map((line) => `  ${line}`)]
      : `${field}: ${JSON.stringify(value)}`;
  });
}

/** A `spec.restore` to copy, for a recovery point that the user enters in local time.
 * @param {object} source @param {NonNullable<Archive["contents"]>} contents */
function restoreSpec(source, { restorableFrom: from, restorableUntil: until, gaps }) {
  if (!from || !until) return undefined;
  const { shown } = state;
  const ms = Date.parse(shown.restoreTime);
  const isInGap = gaps.some((gap) => Date.parse(gap.from) < ms && ms < Date.parse(gap.until));
  const time = Number.isNaN(ms) ? null : new Date(ms).toISOString().replace(".000", "");
  const input = (/** @type {Event} */ event) => update(() => Object.assign(shown, { restoreTime: entered(event) }));
  const after = (/** @type {Element} */ field) => {
    if (field instanceof HTMLInputElement && field.value !== shown.restoreTime) field.value = shown.restoreTime;
  };
  return panel(
    "Restore",
    h(
      "label.toolbar",
      {},
      "Recovery point (local time)",
      h("input", { type: "datetime-local", step: 1, on: { input }, after }),
    ),
    note("Add this to the manifest of a new KvCluster. Without a time, the latest recovery point is restored."),
    isInGap || ms < Date.parse(from) || ms > Date.parse(until)
      ? h("p.problem", {}, "Choose a time within the recovery window and outside its gaps.")
      : copyable(yaml({ spec: { restore: { ...source, time } } }).join("\n")),
  );
}

/** Whether a banner at the top of the page already has this text. @param {Cluster} cluster @param {string} text */
const isInBanner = (cluster, text) => findings(cluster).some(({ cause }) => cause.includes(text));

/** @param {Cluster} cluster @param {Archive} archive */
function details(cluster, { contents, lagMs, running, drill, problems, restore }) {
  const all = [...(contents?.backups ?? [])].reverse();
  const rows = all
    .slice(0, ROWS)
    .map((one) => [
      h("span.name", {}, one.name),
      moment(one.time),
      number(one.shards),
      number(one.keys),
      bytes(one.bytes),
    ]);
  const share = running ? running[1].doneBytes / Math.max(1, running[1].totalBytes) : 0;
  const numbers = figures([
    ["Unarchived writes (RPO)", lagMs === null ? "all" : duration(lagMs)],
    ["Last backup", all[0] ? `${age(all[0].time)} ago` : "none"],
    drill ? ["Last drill", drill.problem ? "failed" : "passed", `${age(drill.timeMs)} ago`] : ["Last drill", "none"],
  ]);
  return [
    h(
      "div.stack",
      {},
      [...new Set([...problems, drill?.problem?.message])].map(
        (cause) =>
          cause && !isInBanner(cluster, cause) && banner({ level: "warn", title: "kv-backup has a problem", cause }),
      ),
    ),
    contents && panel("Recovery window", note("◆ marks a backup"), restorable(contents), numbers),
    contents && restore && restoreSpec(restore, contents),
    panel(
      "Backups",
      all.length > ROWS && note(`the latest ${ROWS} of ${number(all.length)}`),
      running &&
        h("div.progress", {}, h("div.line", {}, `${running[0]} is in progress`, note(percent(share))), meter(share)),
      rows.length > 0
        ? table(["Name", "Time", ">Shards", ">Keys", ">Size"], rows)
        : empty(contents ? "No backups yet." : "The store has not been read yet."),
    ),
  ];
}

/** @type {View} */
export const backups = {
  title: "Backups",
  topics: (cluster) => (cluster.hasBackups ? ["backups"] : []),
  render(cluster) {
    if (!cluster.hasBackups)
      return empty(message("backups are not configured. Set `spec.backup.store` to enable them."));
    const { answer, error } = state.shown.backups;
    if (answer) return details(cluster, answer);
    const [denial, told] = [state.shown.denials?.nodes, condition(cluster, "Restorable")];
    return [
      told &&
        !isInBanner(cluster, told.message) &&
        panel("Backup status", undefined, h("p", {}, message(told.message))),
      denial && banner({ level: "idle", title: "You do not have permission to list backups", cause: denial }),
      error && banner({ level: "warn", title: "The backups cannot be listed", cause: error }),
      !denial && !error && empty("Loading…"),
    ];
  },
};
