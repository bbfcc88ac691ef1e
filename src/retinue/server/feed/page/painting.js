// Whoever paints on the leader's picture writes: with a pointer, or with arrow keys and Enter.

import { CELLS, COLUMNS, ROWS, keyOf, otherShade } from "./pictures.js";

export class Painting {
  cursor = -1; // the square that the keyboard has chosen
  #shade = null;
  #before = -1;

  constructor(app) {
    this.app = app;
    const canvas = document.getElementById("leader-picture");
    canvas.addEventListener("pointerdown", (event) => {
      canvas.setPointerCapture(event.pointerId);
      this.#begin(cellAt(canvas, event));
    });
    canvas.addEventListener("pointermove", (event) => this.#paint(cellAt(canvas, event)));
    for (const name of ["pointerup", "pointercancel"]) canvas.addEventListener(name, () => (this.#shade = null));
    canvas.addEventListener("focus", () => (this.cursor = canvas.matches(":focus-visible") ? 0 : -1));
    canvas.addEventListener("blur", () => (this.cursor = -1));
    canvas.addEventListener("keydown", (event) => this.#key(event));
  }

  /** Write the other shade to a key: dark where it was light. */
  toggle(cell) {
    this.app.control("write", "PUT", `/kv/${keyOf(cell)}`, { value: otherShade(this.app.tick, cell) });
  }

  #begin(cell) {
    if (cell < 0) return;
    this.#shade = otherShade(this.app.tick, cell);
    this.#before = -1;
    this.#paint(cell);
  }

  #paint(cell) {
    if (this.#shade === null || cell < 0 || cell === this.#before) return;
    this.#before = cell;
    this.app.control("write", "PUT", `/kv/${keyOf(cell)}`, { value: this.#shade });
  }

  #key(event) {
    const step = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -COLUMNS, ArrowDown: COLUMNS }[event.key];
    if (step) this.cursor = (Math.max(0, this.cursor) + step + CELLS) % CELLS;
    else if (event.key === "Enter" || event.key === " ") this.toggle(Math.max(0, this.cursor));
    else return;
    event.preventDefault();
    event.stopPropagation();
  }
}

function cellAt(canvas, event) {
  const box = canvas.getBoundingClientRect();
  const column = Math.floor(((event.clientX - box.left) / box.width) * COLUMNS);
  const row = Math.floor(((event.clientY - box.top) / box.height) * ROWS);
  return column >= 0 && column < COLUMNS && row >= 0 && row < ROWS ? column + COLUMNS * row : -1;
}
