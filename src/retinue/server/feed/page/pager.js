// @ts-check
// Turns the pages of one value, on one node or on two at once. It reads a page again only when the value has changed.

import { mergedRows } from "./differences.js";
import { orderJson } from "./directions.js";
import { decodedLines } from "./escapes.js";
import { hexDump, isBinary } from "./hex.js";
import { AT_START, indented } from "./indent.js";
import { Poll, read } from "./reports.js";
import { element } from "./rich.js";
import { Sheet } from "./sheet.js";
import { counted, setText } from "./texts.js";
import { grouped } from "./words.js";

/** @import { IndentState } from "./indent.js" */
/** @import { Key, ValuePage } from "./reports.js" */
/** @typedef {{ node: string, name: string, version: number }} Source A node that has the key. */
/** @typedef {{ start: string, indents: Map<number, IndentState> }} Step `indents` has a state for each version. */

const PAUSE_MS = 500;
/** @type {Step} */
const FIRST = { start: "0", indents: new Map() };

export class Pager {
  /** @type {Key | null} */
  #key = null;
  /** @type {Source[]} */
  #sources = [];
  /** @type {Step[]} the pages that were turned to, up to the one that is shown */
  #trail = [FIRST];
  /** @type {{ row: string, column: number, trail: Step[] } | null} the long cell that is open */
  #cell = null;
  /** @type {Step | null} */
  #next = null;
  /** @type {Step | null} */
  #last = null;
  #isSeeking = false;
  #subject = "";
  #note = element("p");
  #buttons = {
    close: this.#button("Back to the rows", () => this.#closeCell()),
    seek: this.#button("Next difference", () => this.#next && this.#turn([...this.#trail, this.#next], true)),
    first: this.#button("Start", () => this.#turn([FIRST])),
    back: this.#button("Back", () => this.#turn(this.#trail.slice(0, -1))),
    next: this.#button("Next", () => this.#next && this.#turn([...this.#trail, this.#next])),
    last: this.#button("End", () => this.#last && this.#turn([...this.#trail, this.#last])),
  };

  /**
   * @param {HTMLElement} root
   * @param {{ groups: boolean, onKey?: (key: string) => void }} options `onKey` gets the whole key
   */
  constructor(root, { groups, onKey }) {
    this.root = root;
    this.groups = groups;
    this.onKey = onKey;
    this.sheet = new Sheet(groups ? "Consumer groups" : "Value", (row, column) => this.#open(row, column));
    const buttons = element("div", {}, ...Object.values(this.#buttons));
    root.append(element("div", { className: "turns" }, this.#note, buttons), this.sheet.root);
    root.hidden = true;
    /** @type {Poll<ValuePage[]>} */
    this.poll = new Poll(
      () => this.#read(),
      PAUSE_MS,
      (pages) => this.#show(pages),
      () => JSON.stringify(this.#sources),
    );
  }

  /**
   * Show a key as these nodes have it. Another key or type begins on the first page.
   * @param {Key} key
   * @param {string} type
   * @param {Source[]} sources
   */
  follow(key, type, sources) {
    const subject = JSON.stringify([key, type, sources.length > 0]);
    [this.#key, this.#sources] = [key, sources];
    if (subject === this.#subject) return;
    this.#subject = subject;
    this.#cell = null;
    this.root.hidden = true;
    if (sources.length) this.#turn([FIRST]);
    else this.poll.stop();
  }

  stop() {
    this.#subject = "";
    this.poll.stop();
  }

  /**
   * @param {string} label
   * @param {() => unknown} press
   */
  #button(label, press) {
    const button = element("button", { type: "button" }, label);
    // A button that cannot be used keeps the focus, which `disabled` would take from it on the last page.
    button.addEventListener("click", () => button.ariaDisabled === "true" || press());
    return button;
  }

  /** @param {Step[]} trail */
  #turn(trail, isSeeking = false) {
    [this.#trail, this.#isSeeking, this.#next, this.#last] = [trail, isSeeking, null, null];
    this.#buttons.back.ariaDisabled = String(trail.length === 1);
    this.sheet.rewind();
    this.poll.start();
  }

  /**
   * @param {string} row
   * @param {number} column
   */
  #open(row, column) {
    this.#cell = { row, column, trail: this.#trail };
    this.sheet.root.focus();
    this.#turn([FIRST]);
  }

  #closeCell() {
    const trail = this.#cell?.trail ?? [FIRST];
    this.#cell = null;
    this.sheet.root.focus();
    this.#turn(trail);
  }

  /** @returns {Promise<[ValuePage[] | null, string]>} */
  async #read() {
    const { db, key } = this.#key ?? { db: 0, key: "" };
    const query = { db: String(db), key, start: this.#trail.at(-1)?.start ?? "0", groups: this.groups ? "1" : "0" };
    const cell = this.#cell && { row: this.#cell.row, column: String(this.#cell.column) };
    const results = await Promise.all(
      this.#sources.map(({ node }) => read(`value?${new URLSearchParams({ ...query, ...cell, node })}`)),
    );
    const problem = results.find(([body]) => !body)?.[1];
    return problem === undefined ? [results.map(([body]) => body), ""] : [null, problem];
  }

  /** @param {ValuePage[] | null} pages */
  #show(pages) {
    this.root.hidden = false;
    const [first] = pages ?? [];
    if (!pages || !first) {
      this.sheet.showTexts([]);
      return this.#showTurns(this.poll.problem);
    }
    const isBeyondEnd = pages.every(({ text, rows, next }) => !text && !rows.length && next === null);
    if (isBeyondEnd && this.#trail.length > 1)
      return this.#turn(first.columns.length ? this.#trail.slice(0, -1) : [FIRST]);
    this.sheet.root.classList.toggle("json", first.is_json);
    this.onKey?.(first.key);
    // The pages of two nodes may end at different positions. What follows the earlier end is on the next page.
    const ends = pages.flatMap(({ next }) => (next === null ? [] : [BigInt(next)]));
    const end = ends.sort((a, b) => Number(a - b))[0] ?? null;
    const indents = new Map();
    this.#next = end === null ? null : { start: String(end), indents };
    this.#last = first.last === null ? null : { start: first.last, indents: new Map() };
    const page = first.columns.length ? this.#rowsOf(pages, end) : this.#textsOf(pages, indents);
    if (this.#isSeeking && !page.differs && this.#next) {
      setText(this.#note, `Comparing page ${grouped(this.#trail.length)}…`);
      return this.#turn([...this.#trail, this.#next], true);
    }
    this.#isSeeking = false;
    page.show();
    if (first.is_json) this.sheet.root.querySelectorAll("pre").forEach(orderJson);
    const same = pages.length > 1 && !page.differs ? "No difference on this page." : "";
    this.#showTurns([page.note, same].filter(Boolean).join(" "));
  }

  /**
   * @param {ValuePage[]} pages
   * @param {bigint | null} end
   */
  #rowsOf(pages, end) {
    const [{ columns, item }] = /** @type {[ValuePage]} */ (pages);
    const sides = pages.map(({ rows }) => rows.filter(({ position }) => end === null || BigInt(position) < end));
    const label = this.groups ? undefined : { list: "index", stream: "id" }[item?.type ?? ""];
    const rows = mergedRows(sides, Boolean(label));
    const isUnordered = item?.type === "hash" || item?.type === "set";
    if (isUnordered) rows.sort((a, b) => (a.row.cells[0]?.text ?? "").localeCompare(b.row.cells[0]?.text ?? ""));
    const names = this.#sources.map(({ name }) => name);
    const what = this.groups ? "Consumer groups" : item?.type === "stream" ? "Entries" : "Elements";
    const part = end === null && this.#trail.length === 1 ? "" : `: ${counted(rows.length, "row")} on this page`;
    return {
      differs: rows.some(({ side }) => side !== null),
      note: `${what}${rows.length ? part : ": none here"}.`,
      show: () => this.sheet.showRows(label, columns, rows, names),
    };
  }

  /**
   * @param {ValuePage[]} pages
   * @param {Map<number, IndentState>} indents gets the states for the next page
   */
  #textsOf(pages, indents) {
    const step = this.#trail.at(-1) ?? FIRST;
    const isDump = pages.some(({ text, is_json }) => !is_json && isBinary(decodedLines(text ?? "")));
    const texts = pages.map(({ text, is_json, item }, side) => {
      const name = this.#sources[side]?.name ?? "";
      if (isDump) return { name, text: hexDump(decodedLines(text ?? ""), Number(step.start)) };
      // If the value has changed since the page before, its indentation at this point is not known.
      const before = step === FIRST ? AT_START : step.indents.get(item?.version ?? 0);
      if (!is_json || !before) return { name, text: decodedLines(text ?? "") };
      const [shown, after] = indented(decodedLines(text ?? ""), before);
      indents.set(item?.version ?? 0, after);
      return { name, text: shown };
    });
    const [first, other] = /** @type {[ValuePage, ValuePage?]} */ (pages);
    const { next, size_bytes } = other && other.size_bytes > first.size_bytes ? other : first;
    const range = `${grouped(Number(step.start) + 1)} to ${grouped(Number(next ?? size_bytes))}`;
    const part = next === null && step === FIRST ? "" : `Bytes ${range} of ${grouped(size_bytes)}.`;
    return {
      differs: other !== undefined && other.text !== first.text,
      note: first.text === null ? "It is gone." : part,
      show: () => this.sheet.showTexts(texts),
    };
  }

  /** @param {string} note */
  #showTurns(note) {
    const { close, seek, first, back, next, last } = this.#buttons;
    const isFirst = this.#trail.length === 1;
    setText(this.#note, note);
    close.hidden = !this.#cell;
    for (const button of [first, back, next]) button.hidden = isFirst && !this.#next;
    seek.hidden = next.hidden || this.#sources.length < 2;
    if (this.#next || next.hidden) last.hidden = !this.#last;
    for (const button of [first, back]) button.ariaDisabled = String(isFirst);
    for (const button of [seek, next, last]) button.ariaDisabled = String(!this.#next);
  }
}
