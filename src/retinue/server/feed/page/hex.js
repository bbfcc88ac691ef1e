// @ts-check
// Binary values as a hex dump.

import { bytesOf } from "./escapes.js";

const LINE_BYTES = 8;
const BINARY_SHARE = 0.2;

/**
 * Whether so much of this decoded text is control characters or invalid UTF-8 that a hex dump is easier to read.
 * @param {string} text
 */
export function isBinary(text) {
  const characters = new TextDecoder().decode(Uint8Array.from(bytesOf(text)));
  const binary = characters.match(/\ufffd|(?![\t\n\r])\p{Cc}/gu) ?? [];
  return text.length > LINE_BYTES && binary.length > BINARY_SHARE * characters.length;
}

/**
 * Lines of an offset, bytes in hexadecimal, and those of them that are printable ASCII.
 * @param {string} text decoded text
 * @param {number} offset where the text begins in its value
 */
export function hexDump(text, offset) {
  const bytes = bytesOf(text);
  const lines = [];
  for (let start = 0; start < bytes.length; start += LINE_BYTES) {
    const line = bytes.slice(start, start + LINE_BYTES);
    const hex = line.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const ascii = line.map((byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : ".")).join("");
    lines.push(`${(offset + start).toString(16).padStart(7, "0")}  ${hex.padEnd(3 * LINE_BYTES)} ${ascii}`);
  }
  return lines.join("\n");
}
