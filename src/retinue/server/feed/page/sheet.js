// @ts-check
// One page of a value on the screen: the text of a string, or the rows of a collection, with the differences marked.

import { spansOf } from "./differences.js";
import { decodedLines, nodesOf } from "./escapes.js";
import { element } from "./rich.js";
import { counted, Rows, setText, visible } from "./texts.js";

/** @import { MergedRow } from "./differences.js" */

const SIDES = ["newest", "other"];

export class Sheet {
  #texts = element("div", { className: "texts" });
  #head = element("tr");
  #body = element("tbody");
  #table = element("table", {}, element("thead", {}, this.#head), this.#body);
  #isRewound = true;
  /** @type {string[]} */
  #names = [];

  /**
   * @param {string} name
   * @param {(row: string, column: number) => void} openCell
   */
  constructor(name, openCell) {
    const properties = { className: "sheet", tabIndex: 0, role: "group", ariaLabel: name };
    this.root = element("div", properties, this.#texts, this.#table);
    /** @type {Rows<MergedRow>} */
    this.rows = new Rows(
      this.#body,
      ({ id }) => id,
      (merged) => this.#row(merged, openCell),
    );
  }

  /** The next page that is shown is another one: scroll to its first difference, or else to its top. */
  rewind() {
    this.#isRewound = true;
  }

  /** @param {{ name: string, text: string }[]} sides */
  showTexts(sides) {
    const shown = sides.map(({ name, text }, side) => {
      const other = sides[1 - side];
      if (!other) return element("pre", {}, ...nodesOf(text.trim() ? text : visible(text)));
      const spans = spansOf(text, other.text).filter((span) => span.text);
      const nodes = spans.flatMap((span) =>
        span.differs ? [element("mark", {}, ...nodesOf(span.text))] : nodesOf(span.text),
      );
      return element("div", { className: SIDES[side] }, element("h3", {}, name), element("pre", {}, ...nodes));
    });
    this.#texts.replaceChildren(...shown);
    this.rows.show([]);
    this.#table.hidden = true;
    this.#scroll();
  }

  /**
   * @param {string | undefined} label the title of the rows' labels, if they have any
   * @param {string[]} columns
   * @param {MergedRow[]} rows
   * @param {string[]} names the names of the sides
   */
  showRows(label, columns, rows, names) {
    const titles = [names.length > 1 && "only on", label, ...columns].filter(Boolean);
    if (this.#head.textContent !== titles.join("")) {
      this.#head.replaceChildren(...titles.map((title) => element("th", { scope: "col" }, title)));
      this.#head.firstElementChild?.classList.toggle("where", names.length > 1);
      this.rows.show([]);
    }
    this.#names = names;
    this.#texts.replaceChildren();
    this.rows.show(rows);
    this.#table.hidden = !rows.length;
    this.#scroll();
  }

  #scroll() {
    if (!this.#isRewound) return;
    this.#isRewound = false;
    const first = this.root.querySelector("mark, tr.newest, tr.other");
    this.root.scrollTop = 0;
    const below = first ? first.getBoundingClientRect().top - this.root.getBoundingClientRect().top : 0;
    this.root.scrollTop = below - this.root.clientHeight / 2;
  }

  /**
   * @param {MergedRow} merged
   * @param {(row: string, column: number) => void} openCell
   */
  #row({ row }, openCell) {
    const [where, label] = [element("td", { className: "where" }), element("td", { className: "label" })];
    let { position } = row;
    const cells = row.cells.map(({ text, size_bytes, checksum }, column) => {
      const isBlank = !text && row.cells.length > 2; // a column that does not apply to a group or a consumer
      const shown = element("bdi", {}, ...nodesOf(isBlank ? "" : visible(decodedLines(text))));
      if (checksum === null) return element("td", {}, shown);
      const whole = element("button", { type: "button" }, `Read all ${counted(size_bytes, "byte")}`);
      whole.addEventListener("click", () => openCell(position, column));
      return element("td", {}, shown, "… ", whole);
    });
    const leading = [...(this.#names.length > 1 ? [where] : []), ...(row.label ? [label] : [])];
    const root = element("tr", {}, ...leading, ...cells);
    /** @param {MergedRow} now */
    const show = (now) => {
      position = now.row.position;
      root.className = now.side === null ? "" : SIDES[now.side];
      setText(where, now.side === null ? "" : (this.#names[now.side] ?? ""));
      setText(label, now.row.label);
    };
    return { root, show };
  }
}
