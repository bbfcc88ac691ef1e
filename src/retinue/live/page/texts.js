// @ts-check
// Sizes, times and values in words, and elements that keep their focus and selection while the data changes.

import { grouped } from "./words.js";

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

/** @param {string} key */
export const keyText = (key) => key.replace(/(?<=^(?:\\\\|\\x|[^\\])*)\\#[0-9a-f]{8}$/, "…") || '""';

/** @param {import("./reports.js").Preview} item */
export const valueText = ({ value, truncated }) => (truncated ? `${value}…` : value || '""');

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
