// @ts-check
// Mean latency against write quorum, beside theory. A point appears for each quorum that is tried.

import { ink as colours, line, ms, Sheet, say } from "./ink.js";
import { byId } from "./texts.js";
import { answered, lawOf, quantile } from "./theory.js";

/**
 * @typedef {object} Tick
 * @property {{ write_quorum: number }} config
 * @property {{ name: string, counts: boolean }[]} nodes
 * @property {{ count: number, ms: number[] }} took
 *
 * @typedef {{ law: string, min: number, max: number }} Link
 * @typedef {{ theory: number, count: number, sum: number }} Point
 */

const ink = /** @type {Record<"ink" | "quiet" | "line" | "blue" | "paper", string>} */ (colours);
const STEPS = 200;
const KEPT = 50; // sets of points; dragging a slider makes many

/**
 * The mean latency in theory: the integral of the probability that the client still waits.
 * @param {Link[]} links
 * @param {number} quorum
 */
export function mean(links, quorum) {
  const [first, last] = [quantile(links, quorum, 1e-6), quantile(links, quorum, 1 - 1e-6)];
  const step = (last - first) / STEPS;
  let sum = first;
  for (let i = 0.5; i < STEPS; i++) sum += step * (1 - answered(links, quorum, first + i * step));
  return sum;
}

export class Quorums {
  /** @type {Map<string, Point[]>} Points are comparable only under the same delays, with the same followers. */
  #byLinks = new Map();
  /** @type {Point[]} */
  #points = [];
  #quorum = 0;

  constructor() {
    this.sheet = new Sheet(byId("quorums"), () => this.sheet && this.#draw());
  }

  forget() {
    this.#byLinks.clear();
  }

  /** @param {Tick} tick */
  add({ config, nodes, took }) {
    /** @type {Link[]} */
    const links = nodes.filter((node) => node.counts).map((node) => lawOf(config, node.name));
    const id = JSON.stringify(links);
    this.#points = this.#byLinks.get(id) ?? links.map((_, i) => ({ theory: mean(links, i + 1), count: 0, sum: 0 }));
    this.#byLinks.delete(id);
    this.#byLinks = new Map([...this.#byLinks, /** @type {const} */ ([id, this.#points])].slice(-KEPT));
    this.#quorum = config.write_quorum;
    const point = this.#points[this.#quorum - 1];
    if (point && took.ms.length) {
      point.count += took.count;
      point.sum += (took.ms.reduce((sum, each) => sum + each) * took.count) / took.ms.length;
    }
    this.#draw();
  }

  #draw() {
    const { width, height, canvas } = this.sheet;
    if (!width) return;
    const [pen, rem, points] = [this.sheet.clear(), this.sheet.rem ?? 13, this.#points];
    const hasTheory = points.some(({ theory }) => theory > 0.001);
    const top = 1.04 * Math.max(1, ...points.flatMap(({ theory, count, sum }) => [theory, count ? sum / count : 0]));
    const floor = height - 1.4 * rem;
    const ceiling = (hasTheory ? 2.6 : 1.4) * rem; // The numbers stand above it, where no line or bar reaches.
    const x = (/** @type {number} */ i) => ((i + 0.5) / points.length) * width;
    const y = (/** @type {number} */ value) => floor - (value / top) * (floor - ceiling);
    const bar = Math.min(3 * rem, (0.7 * width) / points.length);
    const small = { size: 0.93 * rem, colour: ink.quiet, align: "center", most: width };
    points.forEach(({ count, sum }, i) => {
      const isCurrent = i + 1 === this.#quorum;
      pen.fillStyle = ink.blue;
      pen.globalAlpha = isCurrent ? 1 : 0.55;
      if (count) pen.fillRect(x(i) - bar / 2, y(sum / count), bar, floor - y(sum / count));
      pen.globalAlpha = 1;
      say(pen, `${i + 1}`, x(i), floor + 0.8 * rem, isCurrent ? { ...small, colour: ink.ink, weight: 700 } : small);
    });
    pen.fillStyle = ink.ink;
    pen.fillRect(0, Math.round(floor), width, 1.5);
    const curve = hasTheory ? points.map(({ theory }, i) => /** @type {const} */ ([x(i), y(theory)])) : [];
    line(pen, curve, ink.ink, 2);
    for (const [across, up] of curve) pen.fillRect(across - 3, up - 3, 6, 6);
    points.forEach(({ theory, count, sum }, i) => {
      if (count) say(pen, ms(sum / count), x(i), 0.7 * rem, { ...small, colour: ink.blue, weight: 700 });
      if (hasTheory) say(pen, ms(theory), x(i), 1.8 * rem, { ...small, colour: ink.ink });
    });
    const words = points.map(({ theory, count, sum }, i) => {
      const measured = count ? `${ms(sum / count)} ms` : "not tried";
      return `Quorum ${i + 1}: ${measured}${hasTheory ? `, theory ${ms(theory)} ms` : ""}.`;
    });
    canvas.ariaLabel = words.join(" ") || "No follower responds.";
  }
}
