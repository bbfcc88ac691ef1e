// The heart of the page: one write above, all writes below, on the same axis of milliseconds.

import { ink, say, widthOf } from "./ink.js";
import { drawLanes } from "./lanes.js";
import { drawPile } from "./pile.js";

export function drawRace(sheet, scene) {
  const pen = sheet.clear();
  const { rem, width, height } = sheet;
  const { axis } = scene.latencies;
  const right = width - 0.6 * rem;
  const bottom = scene.row * scene.followers.length;
  const place = { pen, rem, right, bottom, row: scene.row, floor: height - 1.7 * rem, top: bottom + scene.heading,
    x: (t) => (Math.min(t, axis) / axis) * right };
  drawAxis(place, axis);
  drawPile(place, scene);
  drawLanes(place, scene);
}

/** The moment at `x` of this canvas. */
export const timeAt = ({ width, rem }, x, axis) => (x / (width - 0.6 * rem)) * axis;

export function drawAxis({ pen, rem, x, floor, right, bottom, top }, axis) {
  const most = Math.min(6, right / (4 * rem));
  const unit = [1, 2, 5, 10, 20, 50].map((n) => n * 10 ** Math.floor(Math.log10(axis / 5))).find((n) => axis / n <= most);
  const size = 0.93 * rem;
  const last = Math.floor(axis / unit) * unit;
  const wide = widthOf(pen, `${last} ms`, { size });
  const free = Math.min(x(last) - wide / 2, right - wide) - 0.4 * rem; // the last label begins after this
  for (let t = 0; t <= axis; t += unit) {
    pen.fillStyle = ink.line;
    pen.globalAlpha = 0.7;
    pen.fillRect(Math.round(x(t)), 0, 1, bottom);
    pen.fillRect(Math.round(x(t)), top, 1, floor - top);
    pen.globalAlpha = 1;
    const text = t + unit > axis ? `${t} ms` : `${t}`;
    const align = t === 0 ? "left" : "center";
    if (t > 0 && t + unit <= axis && x(t) + widthOf(pen, text, { size }) / 2 > free) continue;
    say(pen, text, Math.max(x(t), 0.25 * rem), floor + 0.95 * rem, { size, colour: ink.quiet, align, halo: false, most: right });
  }
  pen.fillStyle = ink.ink;
  pen.fillRect(0, Math.round(floor), right, 1.5);
}
