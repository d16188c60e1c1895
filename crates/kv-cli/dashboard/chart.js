// Time series line charts.

import { h } from "./dom.js";
import { clock } from "./format.js";
import { PERIOD_MS } from "./samples.js";
import { update } from "./store.js";

/** @typedef {import("./samples.js").Point} Point */

/** Minimum time range of a chart. */
const LEAST_MS = 60_000;

/** The time under the pointer, shared by all charts. @type {number | undefined} */
let pointed;

/** Rounds up to a convenient axis maximum. Byte values are rounded in their display unit. @param {number} value @param {number} base */
function ceiling(value, base) {
  const unit = base ** Math.floor(Math.log(value) / Math.log(base));
  const power = unit * 10 ** Math.floor(Math.log10(value / unit));
  return ([1, 2, 4, 6, 8].find((step) => step * power >= value) ?? 10) * power;
}

/**
 * @param {Point[]} points
 * @param {object} chart
 * @param {string} chart.title
 * @param {[field: string, label: string][]} chart.series
 * @param {(value: number) => string} chart.format
 * @param {number} [chart.least] lower bound for the y-axis maximum
 * @param {number} [chart.base] 1024 for bytes
 */
export function chart(points, { title, series, format, least = 2, base = 10 }) {
  const end = points.at(-1)?.time ?? Date.now();
  const start = Math.min(points[0]?.time ?? end, end - LEAST_MS);
  const values = series.flatMap(([field]) => points.map((point) => point[field] ?? 0));
  const top = ceiling(Math.max(least, ...values), base);
  const x = (/** @type {number} */ time) => ((time - start) / (end - start)) * 100;
  const shown = points.find((point) => point.time >= (pointed ?? end)) ?? points.at(-1);

  /** A line has a gap where no value is known. @param {string} field */
  const path = (field) =>
    points.map((point, index) => {
      const [value, before] = [point[field], points[index - 1]];
      if (value === undefined) return "";
      const goesOn = before?.[field] !== undefined && point.time - before.time < 3 * PERIOD_MS;
      return `${goesOn ? "L" : "M"}${x(point.time).toFixed(2)} ${(100 - (value / top) * 100).toFixed(2)}h0`;
    });
  const legend = series.map(([field, label], index) => {
    const value = shown?.[field];
    const sample = h("svg", { viewBox: "0 0 18 4" }, h("path.line", { class: `line${index}`, d: "M1 2h16" }));
    return h("li", {}, sample, label, h("strong", {}, value === undefined ? "–" : format(value)));
  });
  const point = (/** @type {PointerEvent} */ event) => {
    const box = /** @type {Element} */ (event.currentTarget).getBoundingClientRect();
    const share = (event.clientX - box.left) / box.width;
    pointed = event.type === "pointerleave" ? undefined : start + share * (end - start);
    update();
  };
  const on = { pointermove: point, pointerleave: point };
  const plot = h(
    "svg.plot",
    { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true", on },
    h("path.rule", { d: "M0 0h100M0 50h100M0 100h100" }),
    series.map(([field], index) => h("path.line", { class: `line${index}`, d: path(field).join("") })),
    pointed !== undefined && shown && h("path.cursor", { d: `M${x(shown.time)} 0v100` }),
  );
  const labels = (/** @type {string[]} */ texts) => texts.map((text) => h("span", {}, text));
  return h(
    "figure.panel.chart",
    {},
    h("figcaption", {}, h("h2", {}, title), pointed !== undefined && shown && h("span.note", {}, clock(shown.time))),
    h("ul.legend", {}, legend),
    h("div.y", { "aria-hidden": "true" }, labels([format(top), format(top / 2), "0"])),
    plot,
    h("div.x", { "aria-hidden": "true" }, labels([start, (start + end) / 2, end].map(clock))),
  );
}
