// What order statistics say about the latency of a write (docs/internals/theory.md), for any mix of links.
//
// Copy i arrives within t with probability F_i(t), independently of the others. A write is answered when the k-th copy
// has arrived, so P(answered within t) is the probability that at least k of n independent events have happened. Links
// that cannot deliver are left out, and each link has its own F: the curve follows the cluster as it is now.

const SIGMA = 0.5; // the spread of the lognormal law, as in links/network.py

function normalCdf(x) {
  // Abramowitz and Stegun 26.2.17: good to 7.5e-8.
  const t = 1 / (1 + 0.2316419 * Math.abs(x));
  const polynomial = t * (0.31938153 + t * (-0.356563782 + t * (1.781477937 + t * (-1.821255978 + t * 1.330274429))));
  const tail = Math.exp((-x * x) / 2) * 0.3989422804014327 * polynomial;
  return x > 0 ? 1 - tail : tail;
}

/** P(delay <= t) under the law of one link: `{law, min, max}` in milliseconds. */
export function arrived({ law, min, max }, t) {
  if (law === "fixed") return t >= max ? 1 : 0;
  if (t <= min) return t === min && max === min ? 1 : 0;
  const x = (t - min) / (max - min || 1e-9);
  if (law === "exponential") return 1 - Math.exp(-x);
  if (law === "lognormal") return normalCdf(Math.log(2 * x) / SIGMA);
  return Math.min(1, x);
}

/** P(at least k of these links have delivered by t). */
export function answered(links, k, t) {
  let exactly = [1]; // exactly[j]: the probability that j of the links looked at so far have delivered
  for (const link of links) {
    const p = arrived(link, t);
    const next = new Array(exactly.length + 1).fill(0);
    exactly.forEach((q, j) => {
      next[j] += q * (1 - p);
      next[j + 1] += q * p;
    });
    exactly = next;
  }
  return exactly.slice(k).reduce((sum, q) => sum + q, 0);
}

/** The latency that a share `p` of all writes does not exceed; Infinity without enough links. */
export function quantile(links, k, p) {
  if (k > links.length) return Infinity;
  if (k === 0) return 0;
  let low = 0;
  let high = 1;
  while (answered(links, k, high) < p && high < 1e8) high *= 2;
  for (let i = 0; i < 50; i++) {
    const middle = (low + high) / 2;
    if (answered(links, k, middle) < p) low = middle;
    else high = middle;
  }
  return high;
}

/** A delay drawn from the law of one link. */
export function draw({ law, min, max }) {
  const p = Math.random();
  if (law === "fixed") return max;
  if (law === "exponential") return min - (max - min) * Math.log1p(-p);
  if (law === "lognormal") {
    const gauss = Math.sqrt(-2 * Math.log(1 - p)) * Math.cos(2 * Math.PI * Math.random());
    return min + ((max - min) / 2) * Math.exp(SIGMA * gauss);
  }
  return min + (max - min) * p;
}

/** All of a bounded law, and nearly all of one with a tail. */
export function reach({ law, min, max }) {
  if (law === "exponential") return min + (max - min) * 4;
  if (law === "lognormal") return min + (max - min) * 1.75;
  return max;
}

/** The law of the link to one node, under the rules that events tell. */
export function lawOf(config, name) {
  const own = config.links?.[name] ?? {};
  return {
    law: own.distribution ?? config.delay_distribution,
    min: own.min_ms ?? config.min_delay_ms,
    max: own.max_ms ?? config.max_delay_ms,
  };
}
