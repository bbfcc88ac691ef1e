// All writes since the last change: a pile of latencies that grows until it fills the curve of theory.

import { ink, line, ms, say, widthOf } from "./ink.js";
import { BARS } from "./latencies.js";

const FULL = 240; // writes that fill the curve; from then on the pile is scaled to it
export const ENOUGH_TO_TELL = 20;

export function drawPile(place, { latencies, theory, guess, held, revealed }) {
  const { pen, top, floor, right, rem } = place;
  const { curve, total, axis, before } = latencies;
  const bars = latencies.bars();
  const earlier = before?.axis === axis ? before.bars : [];
  const most = floor - top - 3.1 * rem; // above it stand the words
  const now = latencies.simulated ? curve : bars;
  const scale = (0.88 * most) / Math.max(0.05, ...(latencies.possible ? now : earlier));
  const high = (share) => floor - Math.min(most, share * scale);
  if (earlier.length) line(pen, steps(place, earlier, high), ink.quiet, 1.2, [2, 3]);
  pen.beginPath();
  for (const [x, y] of steps(place, bars, (share) => high(share * Math.min(1, total / FULL)))) pen.lineTo(x, y);
  pen.fillStyle = ink.blue;
  pen.globalAlpha = 0.55;
  pen.fill();
  pen.globalAlpha = 1;
  if (latencies.possible && total >= ENOUGH_TO_TELL) {
    // First the pile, then the curve: what the formula says is an answer, not a hint.
    const shown = curve.slice(0, Math.ceil(theory * curve.length));
    const points = shown.map((share, i) => [((i + 0.5) / curve.length) * right, high(share)]);
    if (latencies.simulated && theory > 0) line(pen, [[0, floor], ...points], ink.ink, 2.5);
    marks(place, latencies);
  }
  if (guess !== null) flag(place, guess, held, revealed);
}

function steps({ floor, right }, bars, high) {
  const width = right / BARS;
  const tops = Array.from(bars).flatMap((share, i) => [[i * width, high(share)], [(i + 1) * width, high(share)]]);
  return [[0, floor], ...tops, [right, floor]];
}

/** How long nearly all have waited. Of writes beyond the axis, only their number is known. */
export function nearlyAll(latencies) {
  const p99 = latencies.quantile(0.99);
  return p99 > latencies.axis ? `1 of 100 over ${ms(latencies.axis)} ms` : `99 of 100 within ${ms(p99)} ms`;
}

/** The median, and how long nearly all have waited, beside what theory says. */
function marks({ pen, rem, x, floor, top, right }, latencies) {
  const median = x(latencies.quantile(0.5));
  const lines = [
    [`half within ${ms(latencies.quantile(0.5))} ms`, latencies.median, { size: 1.2 * rem, weight: 700 }],
    [nearlyAll(latencies), latencies.p99, { size: rem, weight: 500 }],
  ];
  const left = median > right / 2;
  const room = (left ? median : right - median) - 0.5 * rem;
  const theory = (value) => (latencies.simulated ? `  theory ${ms(value)}` : "");
  const small = { size: rem, colour: ink.quiet };
  const wide = lines.map(([text, value, how]) => [widthOf(pen, text, how), widthOf(pen, theory(value), small)]);
  const fits = wide.every(([one, two]) => one + two <= room);
  const tip = top + (wide.every(([one]) => one <= room) ? 0.2 : 2.8) * rem; // below words that have no room beside it
  pen.fillStyle = ink.ink;
  pen.fillRect(median - 1, tip, 2, floor - tip);
  lines.forEach(([text, value, how], i) => {
    const [one, two] = fits ? wide[i] : [wide[i][0], 0];
    const wanted = left ? median - 0.5 * rem - one - two : median + 0.5 * rem;
    const begin = Math.max(0, Math.min(right - one - two, wanted));
    const y = top + (0.7 + 1.4 * i) * rem;
    say(pen, text, begin, y, how);
    if (fits) say(pen, theory(value), begin + one, y, small);
  });
}

/** The reader's guess, and later its distance from the median: the part to remember. */
function flag({ pen, rem, x, floor, top, right }, guess, held, revealed) {
  const at = x(guess);
  const up = top + 3.1 * rem;
  const how = { size: 1.05 * rem, weight: 650 };
  const text = `your guess ${ms(guess)}`;
  const width = widthOf(pen, text, how) + rem;
  const begin = Math.max(0, Math.min(at, right - width));
  pen.fillStyle = ink.you;
  pen.fillRect(at - 1.5, up, 3, floor - up);
  pen.fillRect(begin, up, width, 1.7 * rem);
  if (held) {
    pen.strokeStyle = ink.ink;
    pen.lineWidth = 2;
    pen.strokeRect(begin - 3, up - 3, width + 6, 1.7 * rem + 6);
  }
  say(pen, text, begin + 0.5 * rem, up + 0.88 * rem, { ...how, colour: ink.paper, halo: false });
  if (revealed === null || Math.abs(x(revealed) - at) < 3 * rem) return;
  const y = up + 3 * rem;
  const to = x(revealed) - Math.sign(x(revealed) - at) * 3;
  const head = to - Math.sign(to - at) * 0.7 * rem;
  line(pen, [[at, y], [to, y]], ink.you, 2.5);
  line(pen, [[head, y - 0.4 * rem], [to, y], [head, y + 0.4 * rem]], ink.you, 2.5);
  const off = `${ms(Math.abs(revealed - guess))} ms off`;
  say(pen, off, (at + to) / 2, y + 1.05 * rem, { ...how, colour: ink.you, align: "center", most: right });
}
