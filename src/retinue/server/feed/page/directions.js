// @ts-check
// Words that run from right to left, within a key or a JSON document that runs from left to right. Unless they are
// isolated, they change places with the numbers and the punctuation after them, so that two keys could look alike.

import { element } from "./rich.js";

const LETTER = String.raw`[\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc\u{10800}-\u{10fff}\u{1e800}-\u{1efff}]`;
const IN_KEY = new RegExp(`(${LETTER}(?:[^:/]*${LETTER})?)`, "u");
const IN_JSON = new RegExp(String.raw`(${LETTER}(?:[^"\\]|\\.)*)`, "u");

/** @param {string} text */
export const hasRightToLeft = (text) => IN_KEY.test(text);

/**
 * @param {Element} place
 * @param {RegExp} phrase
 */
function isolate(place, phrase) {
  // A marked difference or a byte may divide a phrase, whose halves would then change places.
  if (place.childElementCount || !hasRightToLeft(place.textContent)) return;
  const parts = place.textContent.split(phrase);
  place.replaceChildren(...parts.map((part, index) => (index % 2 ? element("span", { dir: "rtl" }, part) : part)));
}

/**
 * Keep the parts of a key in their order, unless the whole key runs from right to left.
 * @param {Element} place
 */
export function orderKey(place) {
  if (!hasRightToLeft(/\p{L}/u.exec(place.textContent)?.[0] ?? "")) isolate(place, IN_KEY);
}

/**
 * Keep the names, values and quotes of JSON in their order.
 * @param {Element} place
 */
export const orderJson = (place) => isolate(place, IN_JSON);
