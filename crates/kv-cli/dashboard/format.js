// Formatting of numbers, times and slot ranges.

export const SLOTS = 16384;

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const rough = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

/** @param {number} value */
export const number = (value) => whole.format(value);

/** Such as `12.3K`. @param {number} value */
export const compact = (value) => short.format(value < 10 ? Math.round(value * 10) / 10 : Math.round(value));

/** @param {number} share from 0 to 1 */
export const percent = (share) => `${share > 0 && share < 0.005 ? "<1" : Math.round(share * 100)}%`;

/** Such as `3 shards`. @param {number} value @param {string} noun */
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

/** @param {number} value */
export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(value, 1)) / 10));
  const scaled = value / 1024 ** power;
  return `${power === 0 || scaled >= 1000 ? number(scaled) : rough.format(scaled)} ${units[power]}`;
}

/** @param {number} ms */
export function duration(ms) {
  if (ms === 0) return "0 ms";
  if (ms < 1) return `${rough.format(ms * 1000)} µs`;
  if (ms < 1000) return `${rough.format(ms)} ms`;
  if (ms < 10_000) return `${rough.format(ms / 1000)} s`;
  return span(ms);
}

/** A duration in whole seconds or more. @param {number} ms */
export function span(ms) {
  const seconds = Math.max(0, ms / 1000);
  if (seconds < 120) return `${number(seconds)} s`;
  if (seconds < 7200) return `${number(seconds / 60)} min`;
  return seconds < 172_800 ? `${number(seconds / 3600)} h` : `${number(seconds / 86_400)} days`;
}

/** @param {string | number} time */
export const age = (time) => span(Date.now() - new Date(time).getTime());

/** Formats a duration from the status, such as `37449ms`, like all other durations. @param {string} text */
export function statusDuration(text) {
  const [, amount, unit] = /^([\d.]+)(ms|s)$/.exec(text) ?? [];
  return amount ? duration(Number(amount) * (unit === "s" ? 1000 : 1)) : text;
}

/** The time of day. @param {string | number} time */
export const clock = (time) => new Date(time).toLocaleTimeString("en-GB");

/** Date and time. @param {string | number} time */
export const moment = (time) => new Date(time).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "long" });

/** Strips long parenthetical remarks from a message, for narrow layouts. @param {string} text */
export const brief = (text) => text.replace(/ \((?:[^()]|\([^()]*\)){80,}\)/g, "");

/** Capitalizes an operator message. Node names keep their case. @param {string} text */
export const sentence = (text) => text.replace(/^[a-z](?=[a-z]* )/, (first) => first.toUpperCase());

/**
 * The first and the last slot of ranges such as `0-5460`.
 * @param {string[]} texts
 * @returns {[number, number][]}
 */
export function ranges(texts = []) {
  return texts.map((text) => {
    const [first = 0, last = first] = text.split("-").map(Number);
    return [first, last];
  });
}

/** @param {string[]} [texts] */
export const slotCount = (texts) => sum(ranges(texts), ([first, last]) => last - first + 1);

/** @template T @param {readonly T[]} items @param {(item: T) => number | undefined} of */
export const sum = (items, of) => items.reduce((all, item) => all + (of(item) ?? 0), 0);
