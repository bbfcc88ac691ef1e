// @ts-check
// Sizes, times and values in words, and elements that keep their focus and selection while the data changes.

import { decoded } from "./escapes.js";
import { grouped } from "./words.js";

/** @import { Preview } from "./reports.js" */

const UNITS = /** @type {const} */ ([
  ["d", 86400],
  ["h", 3600],
  ["min", 60],
  ["s", 1],
]);

/** @param {string} id */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/**
 * @param {Element} place
 * @param {string} text
 */
export function setText(place, text) {
  if (place.textContent !== text) place.textContent = text;
}

/**
 * @param {number} count
 * @param {string} thing
 */
export const counted = (count, thing) => `${grouped(count)} ${thing}${Math.round(count) === 1 ? "" : "s"}`;

/** @param {number} bytes */
export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(bytes || 1) / 10));
  const number = bytes / 1024 ** power;
  return `${number.toFixed(power && number < 10 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/**
 * A TTL in seconds, as the command `TTL` gives it.
 * @param {number} ms
 */
export const ttlText = (ms) => (ms < 1000 ? `${ms} ms` : `${grouped(ms / 1000)} s`);

/**
 * A TTL in days, hours, minutes and seconds; empty if it is less than a minute.
 * @param {number} ms
 */
export function ttlInUnits(ms) {
  let left = Math.round(ms / 1000);
  if (left < 60) return "";
  const parts = UNITS.flatMap(([unit, seconds]) => {
    const count = Math.floor(left / seconds);
    left %= seconds;
    return count ? [`${grouped(count)} ${unit}`] : [];
  });
  return parts.join(" ");
}

/**
 * Decoded text, in quotes if its beginning or end could not be seen.
 * @param {string} text
 */
export const visible = (text) => (/^$|^[\s"]|\s$/.test(text) ? `"${text}"` : text);

/**
 * The beginning of a value as decoded text. A string is in quotes if it could be taken for a JSON number or constant.
 * @param {Preview} item
 */
export function valueText({ value, truncated, count, is_json }) {
  const text = decoded(value);
  if (truncated) return `${text}…`;
  if (count !== null) return count ? text : "no entries";
  if (is_json !== false) return text;
  return /^(-?\d+(\.\d+)?(e[+-]?\d+)?|true|false|null)$/i.test(text) ? `"${text}"` : visible(text);
}

/** @param {Preview} item */
export function typeText({ type, count, groups, is_json }) {
  if (count === null) return is_json ? "JSON" : type;
  return `${type} of ${grouped(count)}${groups ? `, ${counted(groups, "group")}` : ""}`;
}

/**
 * The children of an element, one for each id.
 * @template Item
 */
export class Rows {
  /** @type {Map<string, { root: HTMLElement, show: (item: Item) => void }>} */
  #rows = new Map();

  /**
   * @param {HTMLElement} parent
   * @param {(item: Item) => string} idOf
   * @param {(item: Item) => { root: HTMLElement, show: (item: Item) => void }} make
   */
  constructor(parent, idOf, make) {
    this.parent = parent;
    this.idOf = idOf;
    this.make = make;
  }

  /** @param {Item[]} items */
  show(items) {
    const ids = new Set(items.map(this.idOf));
    for (const [id, row] of this.#rows) {
      if (ids.has(id)) continue;
      row.root.remove();
      this.#rows.delete(id);
    }
    items.forEach((item, place) => {
      const row = this.#rows.get(this.idOf(item)) ?? this.make(item);
      this.#rows.set(this.idOf(item), row);
      row.show(item);
      const there = this.parent.children[place] ?? null;
      if (there !== row.root) this.parent.insertBefore(row.root, there);
    });
  }
}
