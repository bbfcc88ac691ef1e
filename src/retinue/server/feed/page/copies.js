// What each node holds, and the copies on their way to it.

import { isOld } from "./history.js";
import { ink, line, say } from "./ink.js";
import { CELLS, COLUMNS, ROWS, has } from "./pictures.js";

/** The data of one node. `cursor`: the square that the keyboard has chosen. */
export function drawPicture(sheet, shades, tick, { leads = false, pending = null, cursor = -1, pale = false } = {}) {
  const pen = sheet.clear();
  if (!shades) return unknown(pen, sheet);
  const size = Math.min(sheet.width / COLUMNS, sheet.height / ROWS);
  const side = size - (size > 9 ? 1 : 0.6);
  pen.globalAlpha = pale ? 0.45 : 1;
  for (let cell = 0; cell < CELLS; cell++) {
    const x = (cell % COLUMNS) * size;
    const y = Math.floor(cell / COLUMNS) * size;
    pen.fillStyle = ink.shades[shades[cell]] ?? ink.paper;
    pen.fillRect(x, y, side, side);
    if (!leads && isOld(tick, shades, cell)) old(pen, x, y, side);
    if (pending && has(pending, cell)) notSaved(pen, x, y, side);
    if (leads && tick.lost && has(tick.lost, cell)) lost(pen, x, y, side);
  }
  pen.globalAlpha = 1;
  if (cursor < 0) return;
  pen.strokeStyle = ink.you;
  pen.lineWidth = 3;
  pen.strokeRect((cursor % COLUMNS) * size, Math.floor(cursor / COLUMNS) * size, side, side);
}

/** An empty frame, for data that the page does not know. */
function unknown(pen, { width, height, rem }) {
  line(pen, [[1, 1], [width - 1, 1], [width - 1, height - 1], [1, height - 1], [1, 1]], ink.quiet, 1, [3, 3]);
  say(pen, "?", width / 2, height / 2, { size: 1.2 * rem, colour: ink.quiet, align: "center" });
}

/** Half a square: the shape tells it without the colour. */
function old(pen, x, y, side) {
  pen.fillStyle = ink.paper;
  pen.fillRect(x, y, side, side);
  pen.fillStyle = ink.amber;
  pen.beginPath();
  pen.moveTo(x, y);
  pen.lineTo(x + side, y);
  pen.lineTo(x, y + side);
  pen.fill();
}

/** Open in the middle. */
function notSaved(pen, x, y, side) {
  const hole = side * 0.42;
  const edge = (side - hole) / 2;
  pen.fillStyle = ink.paper;
  pen.fillRect(x + edge, y + edge, hole, hole);
  pen.strokeStyle = ink.blue;
  pen.lineWidth = 1;
  pen.strokeRect(x + edge, y + edge, hole, hole);
}

/** A hole with a cross. */
function lost(pen, x, y, side) {
  pen.fillStyle = ink.paper;
  pen.fillRect(x, y, side, side);
  line(pen, [[x + 2, y + 2], [x + side - 2, y + side - 2]], ink.red, 3);
  line(pen, [[x + side - 2, y + 2], [x + 2, y + side - 2]], ink.red, 3);
}

/** Copies fly out as squares in the shade that they carry, and acknowledgements come back as rings. */
export function drawLinks(sheet, { followers, write, tau, flying, now, row, still, died, tick }) {
  const pen = sheet.clear();
  const { width, height, rem } = sheet;
  const from = { x: 0.4 * rem, y: height * 0.56 };
  const bend = [width * 0.55, width * 0.35];
  followers.forEach((follower, i) => {
    const to = { x: width - 0.5 * rem, y: (i + 0.5) * row };
    const up = follower.state === "up" && !tick.isStale;
    pen.beginPath();
    pen.moveTo(from.x, from.y);
    pen.bezierCurveTo(bend[0], from.y, bend[1], to.y, to.x, to.y);
    pen.strokeStyle = up || tick.isStale ? ink.line : ink.red;
    pen.lineWidth = up ? 2 : 1.5;
    pen.setLineDash(up ? [] : [3, 5]);
    pen.stroke();
    pen.setLineDash([]);
    if (still) return;
    const at = (p) => along(from, to, bend, p);
    for (const other of flying) if (other !== write) message(pen, other, follower.name, now - other.t, at, 0.32 * rem);
    if (write && tau < died) message(pen, write, follower.name, tau, at, 0.85 * rem);
  });
}

/** A point on the curve between two places. */
function along(a, b, [x1, x2], p) {
  const q = 1 - p;
  const [far, out, back, near] = [q * q * q, 3 * q * q * p, 3 * q * p * p, p * p * p];
  return { x: far * a.x + out * x1 + back * x2 + near * b.x, y: (far + out) * a.y + (back + near) * b.y };
}

/** The way there and back takes the measured time together; the way back is drawn longer than it is. */
function message(pen, write, name, tau, at, size) {
  if (!(name in write.drawn) || tau < 0) return;
  const lands = write.acked[name] ?? Math.max(write.drawn[name], tau + 1);
  if (tau > lands) return;
  const back = Math.min(160, lands * 0.2);
  const out = lands - back;
  if (tau <= out) {
    const { x, y } = at(tau / out);
    pen.fillStyle = ink.shades[write.value];
    pen.fillRect(x - size / 2, y - size / 2, size, size);
    pen.strokeStyle = ink.ink;
    pen.lineWidth = 1.5;
    if (size > 7) pen.strokeRect(x - size / 2, y - size / 2, size, size);
  } else {
    const { x, y } = at(1 - (tau - out) / back);
    pen.beginPath();
    pen.arc(x, y, size * 0.5, 0, 7);
    pen.strokeStyle = ink.blue;
    pen.lineWidth = size / 4;
    pen.stroke();
  }
}
