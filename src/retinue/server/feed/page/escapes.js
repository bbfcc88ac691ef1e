// @ts-check
// Keys and values between the escapes of the nodes (docs/reference/http.md), the screen and the keyboard.
// In decoded text, a byte that is not printable is a lone surrogate, so that it differs from any text that spells it.

import { element } from "./rich.js";

const UTF_8 = new TextEncoder();
const GRAPHEMES = new Intl.Segmenter();
const FIRST_BYTE = 0xdc00;
const BYTES = /([\udc00-\udcff]+)/u;
const ESCAPE = /\\(?:\\|x([0-9a-f]{2})|#[0-9a-f]{8}$)/g;

/**
 * The text that a node has escaped. A key that the node has cut ends with an ellipsis.
 * @param {string} escaped
 */
export const decoded = (escaped) =>
  escaped.replace(ESCAPE, (found, byte) => {
    if (byte) return byteOf(byte);
    return found === "\\\\" ? "\\" : "…";
  });

/**
 * Like `decoded`, with real line breaks and tabs.
 * @param {string} escaped
 */
export const decodedLines = (escaped) =>
  decoded(escaped)
    .replaceAll(/\udc0a/gu, "\n")
    .replaceAll(/\udc09/gu, "\t");

/**
 * Decoded text as a node expects it.
 * @param {string} text
 */
export const encoded = (text) => spelled(text.replaceAll("\\", "\\\\"));

/**
 * A byte as decoded text.
 * @param {string} digits hexadecimal
 */
export const byteOf = (digits) => String.fromCharCode(FIRST_BYTE + Number.parseInt(digits, 16));

/**
 * The bytes that decoded text stands for.
 * @param {string} text
 */
export const bytesOf = (text) =>
  [...text].flatMap((each) => (BYTES.test(each) ? [each.charCodeAt(0) - FIRST_BYTE] : [...UTF_8.encode(each)]));

/**
 * Decoded text with each byte spelled as `\xNN`.
 * @param {string} text
 */
export const spelled = (text) =>
  text.replace(/[\udc00-\udcff]/gu, (byte) => `\\x${byte.charCodeAt(0).toString(16).slice(2)}`);

/**
 * Decoded text as nodes, with the bytes set apart.
 * @param {string} text
 */
export const nodesOf = (text) =>
  text
    .split(BYTES)
    .map((part, place) =>
      place % 2 ? element("span", { className: "bytes", title: "bytes that are not printable" }, spelled(part)) : part,
    );

/**
 * The characters of a text as a reader sees them: a letter with its accents is one, and so is an emoji of any length.
 * @param {string} text
 */
export const graphemesOf = (text) => Array.from(GRAPHEMES.segment(text), ({ segment }) => segment);

/** @type {WeakMap<Element, string>} */
const shown = new WeakMap();

/**
 * Show decoded text. Unless it has changed, a selection stays.
 * @param {Element} place
 * @param {string} text
 * @param {(text: string) => (string | Node)[]} toNodes
 */
export function showText(place, text, toNodes = nodesOf) {
  if (shown.get(place) !== text) place.replaceChildren(...toNodes(text));
  shown.set(place, text);
}
