// The slot map and slot migrations.

import { pauseAction } from "../actions.js";
import { h } from "../dom.js";
import {
  bytes,
  compact,
  count,
  number,
  percent,
  ranges,
  SLOTS,
  slotCount,
  span,
  statusDuration,
  sum,
} from "../format.js";
import { isDown, isMigrationBlocked, shardState } from "../health.js";
import { answers, state, update } from "../store.js";
import { badge, button, gaps, meter, note, panel, table } from "../widgets.js";

/** Maximum number of shards in the table. */
const ROWS = 32;

/** Number of steps in the heat map's colour scale. */
const SHADES = 8;

/** @type {"Owner" | "Memory" | "Load"} */
let colouring = "Owner";
/** The slot selected with the pointer or arrow keys. @type {number | undefined} */
let pointed;

/** @typedef {{shard?: Shard, move?: Move, keys: number, bytes: number, load: number, isExact?: boolean}} Slot */

/** Per-slot statistics as reported by the masters, falling back to the shard average.
 * @param {Cluster} cluster @returns {Slot[]} */
function survey(cluster) {
  /** @type {Slot[]} */
  const all = Array(SLOTS).fill({ keys: 0, bytes: 0, load: 0 });
  for (const shard of cluster.shards) {
    const [size, { keys = 0, dataBytes = 0, commandsPerSecond = 0 } = {}] = [slotCount(shard.slots), shard.usage];
    const average = { shard, keys: keys / size, bytes: dataBytes / size, load: commandsPerSecond / size };
    for (const [first, last] of ranges(shard.slots)) all.fill(average, first, last + 1);
  }
  for (const { node, answer } of answers("slots")) {
    for (const [slot, keys, size, perMinute] of answer.slots) {
      const { shard, bytes: average = 0 } = all[slot] ?? {};
      if (shard?.master === node)
        all[slot] = { shard, keys, bytes: size ?? average, load: perMinute / 60, isExact: size !== null };
    }
  }
  for (const move of cluster.moves.filter((one) => one.state !== "Done")) {
    for (const [first, last] of ranges(move.slots)) {
      for (let slot = first; slot <= last; slot++) all[slot] = { keys: 0, bytes: 0, load: 0, ...all[slot], move };
    }
  }
  return all;
}

/** Neighbours get hues that are far apart. Red and orange are left out, because they indicate problems.
 * @param {number} index */
const hue = (index) =>
  `oklch(${[0.76, 0.62, 0.87][Math.floor(index / 3) % 3]} 0.11 ${105 + ((150 + index * 80.2) % 210)})`;

/** @param {number} step from 0 to SHADES */
function shade(step) {
  const share = step / SHADES;
  const lightness = document.documentElement.dataset.theme === "dark" ? 0.27 + 0.62 * share : 0.96 - 0.62 * share;
  return `oklch(${lightness} ${0.015 + 0.14 * Math.sqrt(share)} ${colouring === "Memory" ? 260 : 45})`;
}

/** @param {Slot} slot */
const measure = (slot) => (colouring === "Memory" ? slot.bytes : slot.load);

/** @param {HTMLCanvasElement} canvas @param {Cluster} cluster @param {Slot[]} all @param {number} columns @param {number} most */
function paint(canvas, cluster, all, columns, most) {
  const width = Math.round(canvas.clientWidth * devicePixelRatio);
  const cell = width / columns;
  Object.assign(canvas, { width, height: Math.round((SLOTS / columns) * cell) });
  const pen = canvas.getContext("2d");
  if (!pen) return;
  /** A slot's rectangle, rounded to whole pixels. @param {number} slot @returns {[number, number, number, number]} */
  const at = (slot) => {
    const [x, y] = [(slot % columns) * cell, Math.floor(slot / columns) * cell];
    return [Math.round(x), Math.round(y), Math.round(x + cell) - Math.round(x), Math.round(y + cell) - Math.round(y)];
  };
  const { color: ink, backgroundColor: paper, fontFamily } = getComputedStyle(canvas);

  let last = "";
  all.forEach((slot, index) => {
    if (!slot.shard) return;
    // A square root scale keeps small slots distinguishable when a few are very large.
    const step = Math.ceil(Math.sqrt(measure(slot) / (most || 1)) * SHADES);
    const isStripe = slot.move && (index + Math.floor(index / columns)) % 4 < 2;
    const colour = isStripe ? paper : colouring === "Owner" ? hue(slot.shard.index) : shade(step);
    if (colour !== last) pen.fillStyle = colour;
    last = colour;
    pen.fillRect(...at(index));
  });
  const size = 12 * (canvas.width / canvas.clientWidth);
  Object.assign(pen, { font: `600 ${size}px ${fontFamily}`, textBaseline: "middle" });
  for (const shard of colouring === "Owner" ? cluster.shards : []) {
    for (const [first, end] of ranges(shard.slots).filter(([a, b]) => ((b - a) / columns) * cell > size * 1.3)) {
      const [text, y] = [`Shard ${shard.index}`, ((first + end) / 2 / columns + 0.5) * cell];
      pen.fillStyle = paper;
      pen.fillRect(size / 2, y - size * 0.7, pen.measureText(text).width + size, size * 1.4);
      pen.fillStyle = ink;
      pen.fillText(text, size, y);
    }
  }
  if (pointed === undefined) return;
  const [x, y] = at(pointed);
  for (const [strokeStyle, lineWidth] of [
    [paper, 5],
    [ink, 2],
  ]) {
    Object.assign(pen, { strokeStyle, lineWidth });
    pen.strokeRect(x - 2, y - 2, cell + 4, cell + 4);
  }
}

/** @param {Slot | undefined} slot */
function describe(slot) {
  if (!slot) return "Hover over a slot, or use the arrow keys.";
  if (!slot.shard) return `Slot ${pointed}: no known owner`;
  const figures = `${compact(slot.keys)} keys · ${bytes(slot.bytes)} · ${compact(slot.load)} commands/s`;
  const moving = slot.move ? ` · migrating to shard ${slot.move.to}` : "";
  return `Slot ${pointed} · shard ${slot.shard.index} · ${figures}${slot.isExact ? "" : " (shard average)"}${moving}`;
}

/** @param {Cluster} cluster */
function map(cluster) {
  const all = survey(cluster);
  const columns = innerWidth < 700 ? 128 : 256;
  // If all slots are equal, they get a mid-range shade.
  const most = all.reduce((highest, slot) => Math.max(highest, measure(slot)), (4 * sum(all, measure)) / SLOTS);
  const point = (/** @type {number} */ slot) => {
    pointed = Math.max(0, Math.min(SLOTS - 1, slot));
    update();
  };
  const pointermove = (/** @type {PointerEvent} */ { offsetX, offsetY, target }) => {
    const cell = /** @type {Element} */ (target).clientWidth / columns;
    point(Math.floor(offsetY / cell) * columns + Math.floor(offsetX / cell));
  };
  const keydown = (/** @type {KeyboardEvent} */ event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns }[event.key];
    if (!step) return;
    event.preventDefault();
    point(pointed === undefined ? 0 : pointed + step);
  };
  const after = (/** @type {Element} */ canvas) =>
    paint(/** @type {HTMLCanvasElement} */ (canvas), cluster, all, columns, most);
  const choices = /** @type {const} */ (["Owner", "Memory", "Load"]).map((choice) => {
    const choose = () => {
      colouring = choice;
      update();
    };
    return button(choice, choose, { "aria-pressed": String(choice === colouring) });
  });
  const swatches = Array.from({ length: SHADES + 1 }, (_, step) =>
    h("span.swatch", { style: { background: shade(step) } }),
  );
  const highest = colouring === "Memory" ? bytes(most) : `${compact(most)} commands/s`;
  const isAverage = all.some((slot) => slot.shard && !slot.isExact);
  const label = `Slots by ${colouring.toLowerCase()}`;
  return panel(
    "16,384 slots",
    h("div.choices", { role: "group", "aria-label": "Colour by" }, choices),
    h("canvas.slots", { tabindex: 0, role: "img", "aria-label": label, on: { pointermove, keydown }, after }),
    h(
      "div.line.wrap",
      {},
      h("p.note", { "aria-live": "polite" }, describe(all[pointed ?? -1])),
      colouring === "Owner"
        ? note("Striped slots are migrating.")
        : h("p.note.scale", {}, "0", h("span", {}, swatches), `${highest} per slot`),
    ),
    colouring === "Load" && note("Slot load is averaged over about five minutes."),
    colouring !== "Owner" && isAverage && note("Slots without per-slot statistics show the shard average."),
  );
}

/** Overall migration progress. The remaining time is estimated from the progress that this page has observed.
 * @param {Cluster} cluster */
export function progress(cluster) {
  if (!cluster.moved) return undefined;
  const [done = 0, all = 1] = cluster.moved.split("/").map(Number);
  const began = state.shown.movesBegan;
  const left = began && done > began.done && ((Date.now() - began.time) / (done - began.done)) * (all - done);
  const stopped = cluster.areMovesPaused ? "paused" : isMigrationBlocked(cluster) && "blocked";
  const pace = stopped || (left ? `about ${span(left)} left` : percent(done / all));
  return h(
    "div.progress",
    {},
    h("div.line", {}, `${number(done)} of ${number(all)} slots migrated`, note(pace)),
    meter(done / all),
  );
}

/** @param {Cluster} cluster */
function moves(cluster) {
  const isBlocked = (/** @type {Move} */ { from, to, state: step }) =>
    step !== "Done" && cluster.shards.some((shard) => [from, to].includes(shard.index) && isDown(shard));
  const rows = cluster.moves.map((move) => [
    `Shard ${move.from} → ${move.to}`,
    number(slotCount(move.slots)),
    badge({ word: move.state, level: move.state === "Done" ? "good" : "busy" }),
    move.state === "Done" ? bytes(move.bytes) : `${bytes(move.bytes)} of ${bytes(move.totalBytes)}`,
    move.bytesPerSecond && !isBlocked(move) ? `${bytes(move.bytesPerSecond)}/s` : "–",
    isBlocked(move) ? "blocked" : statusDuration(move.timeLeft ?? "–"),
    statusDuration(move.pause ?? "–"),
  ]);
  const headings = ["Migration", ">Slots", "State", ">Sent", ">Speed", ">Time left", ">Write pause"];
  return panel(
    "Migrations",
    // While slots migrate or migration is paused, this button is in the page header.
    !cluster.moved && !cluster.areMovesPaused && pauseAction(cluster),
    progress(cluster) ?? note("No slots need to migrate."),
    rows.length > 0 && table(headings, rows),
  );
}

/** @param {Cluster} cluster */
function owners({ shards }) {
  const by = (/** @type {Shard} */ { usage }) =>
    (colouring === "Load" ? usage?.commandsPerSecond : usage?.dataBytes) ?? 0;
  const isCut = shards.length > ROWS;
  const rows = (isCut ? [...shards].sort((a, b) => by(b) - by(a)).slice(0, ROWS) : shards).map((shard) => {
    const { index, slots: owned = [], usage } = shard;
    return [
      [h("span.swatch", { style: { background: hue(index) } }), ` Shard ${index}`],
      badge(shardState(shard)),
      number(slotCount(owned)),
      number(usage?.keys ?? 0),
      bytes(usage?.dataBytes ?? 0),
      isDown(shard) ? "–" : number(usage?.commandsPerSecond ?? 0),
      owned.length > 4 ? count(owned.length, "range") : owned.join(", "),
    ];
  });
  const aside =
    isCut && note(`the ${ROWS} ${colouring === "Load" ? "busiest" : "largest"} of ${number(shards.length)}`);
  return panel("Owners", aside, table(["Shard", "State", ">Slots", ">Keys", ">Data", ">Commands/s", "Ranges"], rows));
}

/** @type {View} */
export const slots = {
  title: "Slots",
  topics: () => ["slots"],
  render: (cluster) => [
    map(cluster),
    h("div.stack", {}, colouring !== "Owner" && gaps("slots")),
    moves(cluster),
    owners(cluster),
  ],
};
