// @ts-check
// Where two texts, or two pages of a collection, differ.

import { graphemesOf } from "./escapes.js";

/** @import { ValueRow } from "./reports.js" */
/** @typedef {{ text: string, differs: boolean }} Span */
/** @typedef {{ id: string, row: ValueRow, side: number | null }} MergedRow `side` is null if both sides have it. */

const LONGEST_WORD = 40;

/**
 * A sequence as three parts: what it has in common with another at the beginning, the middle, and the common end.
 * @param {string[]} own
 * @param {string[]} other
 * @returns {[string[], string[], string[]]}
 */
function aroundDifference(own, other) {
  const shorter = Math.min(own.length, other.length);
  let [head, tail] = [0, 0];
  while (head < shorter && own[head] === other[head]) head += 1;
  while (head + tail < shorter && own.at(-1 - tail) === other.at(-1 - tail)) tail += 1;
  return [own.slice(0, head), own.slice(head, own.length - tail), own.slice(own.length - tail)];
}

/**
 * @param {[string[], string[], string[]]} parts
 * @returns {Span[]}
 */
const spansAround = (parts) => parts.map((part, place) => ({ text: part.join(""), differs: place === 1 }));

/** @param {string} text */
const linesOf = (text) => text.split(/(?<=\n)/);

/**
 * The words of a line, and each character between them. No accent is parted from its letter, and no emoji is split.
 * @param {string} line
 */
function wordsOf(line) {
  const words = [];
  let word = "";
  for (const character of graphemesOf(line)) {
    const isLetter = /^[\p{L}\p{N}]/u.test(character);
    if (word && (!isLetter || word.length >= LONGEST_WORD)) {
      words.push(word);
      word = "";
    }
    if (isLetter) word += character;
    else words.push(character);
  }
  return word ? [...words, word] : words;
}

/**
 * A text in spans, of which those differ that the other text lacks: lines, or words if only they have changed.
 * @param {string} own
 * @param {string} other
 * @returns {Span[]}
 */
export function spansOf(own, other) {
  const [head, middle, tail] = aroundDifference(linesOf(own), linesOf(other));
  const [, otherMiddle] = aroundDifference(linesOf(other), linesOf(own));
  const [ownLines, otherLines] = [new Set(middle), new Set(otherMiddle)];
  const changed = middle.filter((line) => !otherLines.has(line));
  const counterparts = otherMiddle.filter((line) => !ownLines.has(line));
  if (!changed.length && !counterparts.length) return spansAround([head, middle, tail]); // moved or repeated lines
  const arePaired = changed.length === counterparts.length;
  const spans = middle.flatMap((line) => {
    if (otherLines.has(line)) return [{ text: line, differs: false }];
    if (!arePaired) return [{ text: line, differs: true }];
    return spansAround(aroundDifference(wordsOf(line), wordsOf(counterparts.shift() ?? "")));
  });
  return [{ text: head.join(""), differs: false }, ...spans, { text: tail.join(""), differs: false }];
}

/**
 * The rows of one or two sides in one list, in the order of their positions.
 * @param {ValueRow[][]} sides
 * @param {boolean} byPosition whether equal rows at different positions are different rows, as in a list
 * @returns {MergedRow[]}
 */
export function mergedRows(sides, byPosition) {
  /** @type {Map<string, MergedRow>} */
  const merged = new Map();
  sides.forEach((rows, side) => {
    for (const row of rows) {
      const id = JSON.stringify([byPosition && row.position, row.cells]);
      const first = merged.get(id);
      merged.set(id, { id, row: first?.row ?? row, side: first || sides.length === 1 ? null : side });
    }
  });
  return [...merged.values()].sort((a, b) => Number(BigInt(a.row.position) - BigInt(b.row.position)));
}
