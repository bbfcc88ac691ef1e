// @ts-check
// Keys as the page shows them and as the user types them. Each is the exact inverse of the other.
// `\xNN` is a byte. Backslashes stand for themselves, except directly before `xNN`, where two stand for one.

import { hasRightToLeft, orderKey } from "./directions.js";
import { byteOf, bytesOf, decoded, encoded, graphemesOf, nodesOf, spelled } from "./escapes.js";
import { element } from "./rich.js";
import { visible } from "./texts.js";

const KEY_END = 12;
const SHORT_KEY = 24;
const HTTP_KEY_BYTES = 1024;
const BEFORE_BYTE = /\\+(?=x[0-9a-fA-F]{2}|[\udc00-\udcff])/gu;
const TYPED_BYTE = /(\\+)x([0-9a-fA-F]{2})/g;
const UNUSUAL_SPACE = /((?! )\p{Zs})/u;

/**
 * A key as the page shows it, as decoded text.
 * @param {string} key with the escapes of the nodes
 */
export const keyText = (key) => visible(decoded(key).replace(BEFORE_BYTE, "$&$&"));

/**
 * What to type for a key.
 * @param {string} key with the escapes of the nodes
 */
export const typedOf = (key) => spelled(keyText(key));

/**
 * The prefix that was typed, with the escapes of the nodes. It may lack the closing quote of a key that is in quotes.
 * @param {string} typed
 */
export const prefixOf = (typed) => (isQuoted(typed) ? keyOf(typed) : withBytes(typed.replace(/^"/, "")));

/**
 * The key that was typed, with the escapes of the nodes.
 * @param {string} typed
 */
export const keyOf = (typed) => withBytes(isQuoted(typed) ? typed.slice(1, -1) : typed);

/** @param {string} typed */
const isQuoted = (typed) => visible(typed.slice(1, -1)) === typed;

/** @param {string} typed without the quotes around it */
function withBytes(typed) {
  const text = typed.replace(
    TYPED_BYTE,
    (_, { length }, digits) => "\\".repeat(Math.floor(length / 2)) + (length % 2 ? byteOf(digits) : `x${digits}`),
  );
  return encoded(text);
}

/**
 * A key as a segment of a URL's path; empty if the routes for keys cannot name it.
 * @param {string} key with the escapes of the nodes
 */
export function segmentOf(key) {
  const escapes = bytesOf(decoded(key)).map((byte) => `%${byte.toString(16).padStart(2, "0")}`);
  try {
    const segment = encodeURIComponent(decodeURIComponent(escapes.join("")));
    return escapes.length > HTTP_KEY_BYTES || [".", ".."].includes(segment) ? "" : segment;
  } catch {
    return ""; // It is not UTF-8.
  }
}

/**
 * The text of a key as nodes. A space that the space bar does not type is marked.
 * @param {string} text
 */
export const keyNodes = (text) =>
  text.split(UNUSUAL_SPACE).flatMap((part, place) => {
    if (place % 2 === 0) return nodesOf(part);
    const bytes = bytesOf(part).map((byte) => `\\x${byte.toString(16)}`);
    return [element("span", { className: "space", title: `not an ordinary space: ${bytes.join("")}` }, part)];
  });

/**
 * The text of a key as its beginning and its last characters, which stay in sight: keys often differ only at the end.
 * Text that runs from right to left stays in one part, because its parts would change places and lose their joins.
 * @param {string} key with the escapes of the nodes
 * @param {number} end how many characters the second part has on the screen, where a byte takes four
 */
function partsOf(key, end) {
  const characters = graphemesOf(keyText(key));
  if (hasRightToLeft(key)) return [characters];
  const last = characters.slice(-end);
  while (graphemesOf(spelled(last.join(""))).length > end) last.shift();
  return [characters.slice(0, characters.length - last.length), last];
}

/**
 * A button with the name of a key. If that is too long, its middle is left out.
 * @param {string} key
 */
export function keyButton(key) {
  const parts = partsOf(key, KEY_END).map((part) => element("bdi", {}, ...keyNodes(part.join(""))));
  parts.forEach(orderKey);
  const name = typedOf(key);
  return element("button", { type: "button", className: "key", title: name, ariaLabel: name }, ...parts);
}

/**
 * A key for a sentence, without its middle if it is long.
 * @param {string} key
 */
export function shortKey(key) {
  const kept = SHORT_KEY / 3;
  const [beginning = [], end] = partsOf(key, SHORT_KEY - kept - 1);
  if (!end || beginning.length <= kept + 1) return typedOf(key);
  return spelled([...beginning.slice(0, kept), "…", ...end].join(""));
}
