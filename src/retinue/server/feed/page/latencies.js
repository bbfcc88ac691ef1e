// The latencies since the last change of the rules, and the curve on which they should lie.

import { answered, lawOf, quantile, reach } from "./theory.js";

const FINE = 2100; // bins for quantiles; every hundred of them are one bar
export const BARS = 21;

export class Latencies {
  fine = new Float64Array(FINE + 1);
  total = 0;
  until = -Infinity;
  stretch = 1;

  /** Bring the counts to the moment of a tick: a step onward while the page is live, from the start after a jump. */
  follow(history, tick) {
    const { since } = tick;
    if (since !== this.since) this.stretch = 1;
    else if (this.fine[FINE] > 0.05 * this.total) this.stretch *= 1.2; // slower than delays explain
    else if (this.quantile(0.99) < this.axis / 2) this.stretch = Math.max(1, this.stretch / 1.2);
    const axis = axisOf(tick) * this.stretch;
    if (since !== this.since || tick.t < this.until || axis !== this.axis) {
      if (since !== this.since && this.total > 30 && tick.t > this.until) this.before = { bars: this.bars(), axis: this.axis };
      this.fine.fill(0);
      Object.assign(this, { total: 0, until: since, since, axis });
    }
    history.latencies(since, this.until, tick.t, (ms, weight) => {
      this.fine[Math.min(FINE, Math.floor((ms / axis) * FINE))] += weight;
      this.total += weight;
    });
    this.until = Math.max(since, tick.t);
    this.#expect(tick);
  }

  quantile(p) {
    let left = p * this.total;
    for (let i = 0; i <= FINE; i++) {
      left -= this.fine[i];
      if (left <= 0) return ((i + 0.5) / FINE) * this.axis;
    }
    return NaN;
  }

  /** The share of all writes in each bar. */
  bars() {
    const bars = new Float64Array(BARS);
    for (let i = 0; i < FINE; i++) bars[Math.floor((i * BARS) / FINE)] += this.fine[i];
    return bars.map((count) => count / (this.total || 1));
  }

  #expect(tick) {
    const links = tick.nodes.filter((node) => node.counts).map((node) => lawOf(tick.config, node.name));
    const k = tick.config.write_quorum;
    const key = JSON.stringify([links, k, this.axis]);
    if (key === this.key) return;
    const parts = 10 * BARS;
    const until = Array.from({ length: parts + 1 }, (_, i) => answered(links, k, (i / parts) * this.axis));
    Object.assign(this, {
      key,
      links: links.length,
      possible: links.length >= k,
      simulated: links.some((link) => link.max > 0),
      median: quantile(links, k, 0.5),
      p99: quantile(links, k, 0.99),
      // As high as a bar of this density. No bar has more than all writes, which a fixed delay puts into one moment.
      curve: until.slice(1).map((share, i) => Math.min(1, (share - until[i]) * 10)),
    });
  }
}

/** Where the axis of time ends: a round number a little above the slowest copy. */
function axisOf(tick) {
  const furthest = Math.max(...tick.nodes.map((node) => reach(lawOf(tick.config, node.name))));
  const wanted = Math.max(furthest * 1.04, 2);
  const unit = 10 ** Math.floor(Math.log10(wanted));
  return Math.ceil((wanted / unit) * 20) * (unit / 20);
}
