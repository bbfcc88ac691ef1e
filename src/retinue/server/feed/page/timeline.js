// The last minute: a dot for a write, as high as its client has waited, and a flag for each change.

import { ink, line, ms, say, widthOf } from "./ink.js";
import { spoken } from "./words.js";

const SHOWN_MS = 60000;
const MARGIN_REM = 4.9;
const DOTS = 5; // a tick at most: of 1,000 writes a second a twentieth is drawn

/** The moment at `x` of a timeline that ends at `end`. */
export function momentAt({ width, rem }, x, end) {
  const left = MARGIN_REM * rem;
  return Math.min(end, end - SHOWN_MS * (1 - Math.max(0, x - left) / (width - left)));
}

export function drawTimeline(sheet, { history, now, axis }) {
  const pen = sheet.clear();
  const { width, height, rem } = sheet;
  const floor = height - 2;
  const top = 1.5 * rem;
  const left = MARGIN_REM * rem;
  const begin = history.last.t - SHOWN_MS;
  const x = (t) => left + ((t - begin) / SHOWN_MS) * (width - left);
  const small = { size: 0.93 * rem, colour: ink.quiet, align: "right", halo: false };
  say(pen, `${ms(axis)} ms`, left - 0.6 * rem, top + 0.35 * rem, small);
  say(pen, "waited", left - 0.6 * rem, top + 1.45 * rem, small);
  pen.fillStyle = ink.line;
  pen.fillRect(left, floor, width - left, 1);
  pen.fillStyle = ink.blue;
  for (let i = history.ticks.length - 1; i >= 0 && history.ticks[i].t > begin; i--) {
    const { t, took } = history.ticks[i];
    pen.globalAlpha = took.count > DOTS ? 0.45 : 0.8;
    took.ms.slice(0, DOTS).forEach((waited, j) => {
      pen.fillRect(x(t) - ((j * 7) % 10) / 10, floor - (Math.min(waited, axis) / axis) * (floor - top) - 1, 2.2, 2.2);
    });
  }
  pen.globalAlpha = 1;
  flags(pen, { x, width, top, floor, rem }, together(history.notes.filter((note) => note.t > begin)));
  const at = Math.min(x(now), width - 1.5);
  line(pen, [[at, top - 0.6 * rem], [at, height]], ink.you, 3);
}

function flags(pen, { x, width, top, floor, rem }, notes) {
  let end = width;
  for (const { t, text } of notes.reverse()) {
    line(pen, [[x(t), top - 0.2 * rem], [x(t), floor]], ink.ink, 1.5);
    const long = widthOf(pen, text, { size: 0.93 * rem });
    const begin = Math.min(x(t), width - long);
    if (begin + long > end) continue; // the newest are the ones to read
    say(pen, text, begin, 0.7 * rem, { size: 0.93 * rem });
    end = begin - rem;
  }
}

/** Changes within a second get one flag. Of a node it tells one thing: the leader and the dashboard both saw it. */
function together(notes) {
  const flags = [];
  for (const { t, text } of notes) {
    const last = flags.at(-1);
    if (!last || t - last.t > 1000) flags.push({ t, text: spoken(text) });
    else if (!last.text.includes(spoken(text.split(" ")[0]))) last.text += `, ${spoken(text)}`;
  }
  return flags;
}
