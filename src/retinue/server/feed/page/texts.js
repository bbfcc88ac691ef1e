// @ts-check
// Sizes, times and values in words, and elements that keep their focus and selection while the data changes.

import { decoded, nodesOf, spelled } from "./escapes.js";
import { element } from "./rich.js";
import { grouped } from "./words.js";

/** @import { Preview } from "./reports.js" */

const KEY_END = 12;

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

/** @param {number} ms */
export function duration(ms) {
  if (ms < 1000) return `${Math.round(ms)} ms`;
  if (ms < 120e3) return `${Math.round(ms / 1e3)} s`;
  if (ms < 7200e3) return `${Math.round(ms / 60e3)} min`;
  return ms < 172800e3 ? `${Math.round(ms / 3600e3)} h` : counted(ms / 86400e3, "day");
}

/**
 * Decoded text, in quotes if its beginning or end could not be seen.
 * @param {string} text
 */
export const visible = (text) => (/^$|^[\s"]|\s$/.test(text) ? `"${text}"` : text);

/** @param {string} key */
export const keyText = (key) => visible(decoded(key));

/**
 * A button with the name of a key. If that is too long, its middle is left out: keys often differ only at the end.
 * @param {string} key
 */
export function keyButton(key) {
  const characters = [...keyText(key)];
  const parts = [characters.slice(0, -KEY_END), characters.slice(-KEY_END)].map((part) => part.join(""));
  const name = spelled(keyText(key));
  const properties = { type: "button", className: "key", title: name, ariaLabel: name };
  return element("button", properties, ...parts.map((part) => element("bdi", {}, ...nodesOf(part))));
}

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
