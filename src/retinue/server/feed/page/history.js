// What happened, so that any moment of the last minutes can be shown again.
//
// A tick is a whole picture of the cluster: to show a moment is to find its tick, and nothing is replayed. Between ticks
// only the followed writes move, and each of them carries its own times.

import { CELLS, has, packed } from "./pictures.js";

const KEPT_MS = 10 * 60 * 1000;
const OLDEST = 9; // no shade: an older value that nobody has told us

export class History {
  ticks = [];
  writes = [];
  notes = [];
  deaths = []; // when leaders died, and with them the copies that they had not delivered
  isPainted = true; // whether a shade is the value itself; else equal shades may stand for different values
  #byVersion = new Map();

  add(name, data) {
    if (name === "tick") this.#tick(data);
    else if (name === "write") this.#write(data);
    else if (name === "note") this.notes.push(data);
  }

  /** No more ticks arrive, so nothing is known any longer. */
  loseTrack() {
    const { t, epoch, config, nodes, tally, lost, load } = this.last;
    if (nodes.every(({ state }) => state === "unknown")) return;
    const unknown = nodes.map(({ name }) => ({ name, state: "unknown", counts: false }));
    this.#tick({ t: t + 1, leader: null, trouble: "no_events", epoch, config, nodes: unknown, tally, lost, load, took: { count: 0, ms: [] } });
  }

  get last() { return this.ticks.at(-1); }

  /** The cluster as it was at `t`. */
  at(t) {
    return this.ticks[Math.max(0, place(this.ticks, t) - 1)];
  }

  /** The followed writes that began in (from, to], oldest first. */
  between(from, to) {
    return this.writes.slice(place(this.writes, from), place(this.writes, to));
  }

  /** Call `see(milliseconds, weight)` for each latency told in (from, to] under the rules since `since`. */
  latencies(since, from, to, see) {
    for (let i = place(this.ticks, from); i < this.ticks.length && this.ticks[i].t <= to; i++) {
      const { took } = this.ticks[i];
      if (this.ticks[i].since === since) for (const ms of took.ms) see(ms, took.count / took.ms.length);
    }
  }

  /** How long after its beginning the leader of this write died; Infinity if it lived on. */
  died(write) {
    return (this.deaths.find((t) => t >= write.t) ?? Infinity) - write.t;
  }

  /** A tick, with a followed write that the leader has got since. */
  with(tick, write) {
    if (!write || write.cell === null || write.t <= tick.pictured || !tick.leads) return tick;
    const leads = tick.leads.slice();
    leads[write.cell] = write.value;
    return { ...tick, leads };
  }

  /** What a node shows `tau` after a followed write began: this write moves exactly, all else by ticks. */
  shades(tick, name, write, tau) {
    const shown = tick.shown[name];
    if (!shown || !write || write.cell === null || Math.abs(tick.t - write.t - tau) > 250) return shown;
    const exact = shown.slice();
    if (write.acked[name] <= tau) exact[write.cell] = write.value;
    else if (shown[write.cell] === write.value && write.t > tick.t - 1000) exact[write.cell] = OLDEST;
    return exact;
  }

  #tick(tick) {
    const before = this.last;
    tick.isStale = !tick.keys;
    if (tick.isStale) {
      const { seat = tick.nodes[0].name, pictured, leads, shown = {}, since = tick.t, pending = packed(() => false) } = before ?? {};
      Object.assign(tick, { seat, pictured, leads, shown, since, pending });
    } else {
      Object.assign(tick, { seat: tick.leader, pictured: tick.t, leads: Uint8Array.from(tick.keys, Number), shown: {} });
      for (const name of Object.keys(tick.holds)) tick.shown[name] = this.#shown(tick, name);
    }
    if (before?.seat === tick.seat && seated(tick).state === "down" && seated(before).state !== "down") this.#death(tick.t);
    if (before && !before.isStale && (tick.isStale || tick.epoch !== before.epoch)) this.#abandon(tick);
    this.ticks.push(tick);
    if (this.ticks.length % 600 === 0) this.#forget(tick.t - KEPT_MS);
  }

  #shown(tick, name) {
    const before = this.last;
    const old = name === before?.seat ? before.leads : before?.shown[name];
    return tick.leads.map((shade, cell) => {
      if (has(tick.holds[name], cell)) return shade;
      return old && (this.isPainted || old[cell] !== shade) ? old[cell] : OLDEST;
    });
  }

  /** The leader from before this tick will not report how its open writes end. */
  #abandon(tick) {
    for (const write of this.writes) {
      if (write.took === null) Object.assign(write, { outcome: "unknown", took: Math.max(0, tick.t - write.t) });
    }
  }

  #death(t) {
    this.deaths.push(t);
    for (const write of this.between(t - 5000, t)) {
      for (const [name, ms] of Object.entries(write.acked)) if (write.t + ms > t) delete write.acked[name];
    }
  }

  #write(write) {
    const known = this.#byVersion.get(write.v);
    if (known && known.t === write.t) return void Object.assign(known, write);
    this.#byVersion.set(write.v, write);
    this.writes.push(write);
  }

  #forget(until) {
    this.ticks.splice(0, place(this.ticks, until));
    this.notes.splice(0, place(this.notes, until));
    for (const write of this.writes.splice(0, place(this.writes, until))) this.#byVersion.delete(write.v);
  }
}

/** The node in the leader's place: the leader, or else the one whose picture stands there. */
export const seated = (tick) => tick.nodes.find((node) => node.name === tick.seat);

/** The followers by row. Each keeps its row; who led at first takes the row of who leads now. */
export function rows(tick) {
  const [first, ...others] = tick.nodes;
  return others.map((node) => (node.name === tick.seat ? first : node));
}

/** Which squares of a node are older than the leader's; lost ones are not old. */
export const isOld = (tick, shades, cell) => shades[cell] !== tick.leads[cell] && !(tick.lost && has(tick.lost, cell));

/** How many they are; `null` if that is unknown. */
export const oldKeys = (tick, shades) => (shades && !tick.isStale ? shades.reduce((sum, _, cell) => sum + isOld(tick, shades, cell), 0) : null);

/** How many of these begin at or before `t`. */
function place(list, t) {
  let low = 0;
  let high = list.length;
  while (low < high) {
    const middle = (low + high) >> 1;
    if (list[middle].t <= t) low = middle + 1;
    else high = middle;
  }
  return low;
}
