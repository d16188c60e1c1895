// The backup list and the recovery window.

import { h } from "../dom.js";
import { age, bytes, duration, moment, number, percent } from "../format.js";
import { condition } from "../health.js";
import { state } from "../store.js";
import { banner, empty, figures, message, meter, note, panel, table } from "../widgets.js";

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

/** @param {Archive} archive */
function details({ contents, lagMs, running, drill, problems }) {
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
    [...problems, drill?.problem?.message].map(
      (cause) => cause && banner({ level: "warn", title: "kv-backup has a problem", cause }),
    ),
    contents && panel("Recovery window", note("◆ marks a backup"), restorable(contents), numbers),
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
    if (answer) return details(answer);
    const [denial, told] = [state.shown.denials?.nodes, condition(cluster, "Restorable")];
    return [
      told && panel("Backup status", undefined, h("p", {}, message(told.message))),
      denial && banner({ level: "idle", title: "You do not have permission to list backups", cause: denial }),
      error && banner({ level: "warn", title: "The backups cannot be listed", cause: error }),
      !denial && !error && empty("Loading…"),
    ];
  },
};
