// @ts-check
// Keys and values between the escapes of the nodes (docs/reference/http.md), the screen and the keyboard.
// In decoded text, a byte that is not printable is a lone surrogate, so that it differs from any text that spells it.

import { element } from "./rich.js";

const UTF_8 = new TextEncoder();
const FIRST_BYTE = 0xdc00;
const BYTES = /([\udc00-\udcff]+)/u;
const ESCAPE = /\\(?:\\|x([0-9a-f]{2})|#[0-9a-f]{8}$)/g;

/**
 * The text that a node has escaped. A key that the node has cut ends with an ellipsis.
 * @param {string} escaped
 */
export const decoded = (escaped) =>
  escaped.replace(ESCAPE, (found, byte) => {
    if (byte) return String.fromCharCode(FIRST_BYTE + Number.parseInt(byte, 16));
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
 * Typed text as a node expects it. Each character stands for itself.
 * @param {string} typed
 */
export const encoded = (typed) => typed.replaceAll("\\", "\\\\");

/** @param {string} text decoded text */
export const hasBytes = (text) => BYTES.test(text);

/**
 * The bytes that decoded text stands for.
 * @param {string} text
 */
export const bytesOf = (text) =>
  [...text].flatMap((each) => (hasBytes(each) ? [each.charCodeAt(0) - FIRST_BYTE] : [...UTF_8.encode(each)]));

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

/** @type {WeakMap<Element, string>} */
const shown = new WeakMap();

/**
 * Show decoded text. Unless it has changed, a selection stays.
 * @param {Element} place
 * @param {string} text
 */
export function showText(place, text) {
  if (shown.get(place) !== text) place.replaceChildren(...nodesOf(text));
  shown.set(place, text);
}
