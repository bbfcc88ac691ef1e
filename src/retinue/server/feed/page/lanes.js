// One write: a lane for each follower, on the same axis of milliseconds as the pile below.
//
// The copies leave together and run at the same speed, so the line of their heads is the time that has passed. A lane
// ends when its follower has confirmed. The k-th to do so answers the client, and its moment falls onto the pile.

import { hatch, ink, line, ms, say } from "./ink.js";

const ORDINAL = ["", "1st", "2nd", "3rd", "4th", "5th", "6th", "7th", "8th", "9th"];

export function drawLanes(place, scene) {
  const { pen, rem, x, right, bottom, row } = place;
  const { write, tau, followers, trouble } = scene;
  if (write) {
    // The time during which the client waits is tinted.
    pen.fillStyle = ink.wash;
    pen.fillRect(0, 0, x(Math.min(tau, write.took ?? tau)), bottom);
    answer(place, scene);
  }
  followers.forEach((follower, i) => {
    const y = (i + 0.5) * row;
    pen.fillStyle = ink.line;
    pen.fillRect(0, Math.round(y), right, 1);
    earlier(place, scene.recent, follower.name, y);
    if (write) lane(place, scene, follower.name, y);
  });
  if (!write && trouble) {
    const how = { size: Math.min(1.2 * rem, right / 13), weight: 600, colour: ink.red, align: "center", most: right };
    say(pen, "Nothing can be saved:", right / 2, bottom / 2 - 0.75 * rem, how);
    say(pen, `${trouble}.`, right / 2, bottom / 2 + 0.75 * rem, how);
  }
}

/** When earlier writes arrived here. */
function earlier({ pen, rem, x }, recent, name, y) {
  pen.fillStyle = ink.quiet;
  pen.globalAlpha = 0.35;
  for (const { acked } of recent) if (name in acked) pen.fillRect(x(acked[name]), y + 0.76 * rem, 1.5, 0.36 * rem);
  pen.globalAlpha = 1;
}

/** When the copy of this follower lands, what it means for the answer, and the words beside it.
 *
 * The answer leaves after the k-th copy, because the leader's own disk may be slower. Both are drawn as one moment only
 * where `isAtAnswer` says that the eye cannot tell them apart, and no other copy lands between them. */
export function copyAt({ acked, k, outcome, took }, name, isAtAnswer) {
  const lands = acked[name] ?? Infinity;
  const order = Object.keys(acked).sort((one, other) => acked[one] - acked[other]).indexOf(name) + 1;
  const saved = outcome === "committed";
  if (!saved || !order || order !== k) return { lands, kind: saved && lands > took ? "late" : "early", text: ms(lands) };
  const passed = Object.values(acked).some((t) => t > lands && t < took);
  if (isAtAnswer(lands) && !passed) return { lands: took, kind: "decides", text: `${ms(took)} ms, the ${ORDINAL[k]}: saved` };
  return { lands, kind: "decides", text: `${ms(lands)} ms, the ${ORDINAL[k]}` };
}

function lane(place, scene, name, y) {
  const { pen, rem, x, right } = place;
  const { write, tau, died, paused } = scene;
  if (!(name in write.drawn) && !(name in write.acked)) {
    return say(pen, name === scene.ledBy ? "led then" : "not sent", 0.5 * rem, y, { size: 0.93 * rem, colour: ink.quiet });
  }
  const copy = copyAt(write, name, (t) => x(write.took) - x(t) < 0.5 * rem);
  const { lands } = copy;
  const now = Math.min(tau, lands, died);
  const answered = write.outcome === "committed" ? write.took : Infinity;
  bar(place, y, x(Math.min(now, answered)), x(now));
  if (tau >= lands) return arrival(place, y, copy);
  if (lands === Infinity && (tau >= died || x(tau) >= right)) {
    const text = `\u00d7 ${tau >= died ? "copy lost in transit" : "no answer"}`;
    const align = x(now) + 11 * rem > right ? "right" : "left";
    const above = align === "right" ? 1.05 * rem : 0;
    return say(pen, text, Math.min(x(now) + 0.5 * rem, right), Math.max(0.55 * rem, y - above), { size: rem, weight: 600, colour: ink.red, align, most: right });
  }
  const side = 1.04 * rem;
  pen.fillStyle = ink.shades[write.value];
  pen.fillRect(x(now) - 0.4 * rem, y - side / 2, side, side);
  pen.strokeStyle = ink.ink;
  pen.lineWidth = 1.5;
  pen.strokeRect(x(now) - 0.4 * rem, y - side / 2, side, side);
  if (paused && lands < Infinity) toCome(place, x(now) + 0.8 * rem, x(lands), y);
}

/** Blue while the client waits, then hatched: the copy here is old although the client was told "saved". */
function bar({ pen, rem }, y, waited, end) {
  const thick = 0.8 * rem;
  pen.fillStyle = ink.blue;
  pen.fillRect(0, y - thick / 2, waited, thick);
  if (end <= waited) return;
  for (const fill of [ink.paper, hatch(pen)]) {
    pen.fillStyle = fill;
    pen.fillRect(waited, y - thick / 2, end - waited, thick);
  }
}

/** While the page stands still, what comes later is on record: an outline. */
function toCome({ pen, rem }, from, to, y) {
  line(pen, [[from, y], [to - 0.4 * rem, y]], ink["amber-ink"], 1.5, [3, 4]);
  pen.beginPath();
  pen.arc(to, y, 0.4 * rem, 0, 7);
  pen.stroke();
}

function arrival({ pen, rem, x, right }, y, { lands, kind, text }) {
  const decides = kind === "decides";
  pen.beginPath();
  pen.arc(x(lands), y, decides ? 0.62 * rem : 0.45 * rem, 0, 7);
  pen.fillStyle = kind === "late" ? ink.amber : ink.blue;
  pen.fill();
  pen.lineWidth = 2;
  pen.strokeStyle = ink.paper;
  pen.stroke();
  const near = x(lands) > right - (decides ? 12 : 4) * rem;
  const how = { size: rem, weight: decides ? 700 : 500, colour: kind === "late" ? ink["amber-ink"] : ink.blue };
  say(pen, text, x(lands) + (near ? -0.5 : 1) * 0.95 * rem, near ? Math.max(0.55 * rem, y - 1.05 * rem) : y, { ...how, align: near ? "right" : "left", most: right });
}

/** The moment of the answer, which falls onto the pile. */
function answer({ pen, rem, x, bottom, floor }, { write, tau, still, sinceAnswer }) {
  if (write.outcome !== "committed" || tau < write.took) return;
  const at = x(write.took);
  pen.fillStyle = ink.blue;
  pen.fillRect(at - 1, 0, 2, bottom + 0.4 * rem);
  const fallen = sinceAnswer / 450;
  if (still || fallen >= 1) return;
  const y = bottom + (floor - bottom) * fallen * fallen;
  pen.fillRect(at - 0.3 * rem, Math.min(y, floor - 0.6 * rem), 0.6 * rem, 0.6 * rem);
}
