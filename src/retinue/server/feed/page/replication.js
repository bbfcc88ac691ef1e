// Replication on virtual time: one leader, followers with copies, elections. `simulation.js` makes a cluster of it.
//
// It follows docs/internals/protocol.md as far as the page can show it. Left out: disks, batches, the history of followers.

import { CELLS } from "./pictures.js";
import { draw, lawOf } from "./theory.js";

const TIMEOUT_MS = 4000;
const DEAD_MS = 200; // after so long the others replace a leader whose process has ended,
const SILENT_MS = 1500; // and after so long one that hangs or is cut off
const SAID_MS = 1000; // when nobody can be elected, the nodes say why
const HOME_MS = 2000; // so long after its start the configured leader leads again
const START_MS = 700;

export class Replication {
  /** `told(write)` is called when a write is sent, answered, and everywhere. */
  constructor(time, names, config, told) {
    Object.assign(this, { time, names, config, told });
    this.nodes = new Map(names.map((name, i) => [name, { ...emptyNode(name, 40000 + i), state: "up" }]));
    this.leader = names[0];
    this.leads = true; // false while nobody does; `leader` is then who did
    this.noLeader = null;
    this.epoch = 1;
    this.version = 0;
    this.writes = new Map();
    this.saved = new Float64Array(CELLS); // the newest acknowledged version of each key: what must never be lost
    this.lost = new Set();
    this.tally = { acknowledged: 0, refused: 0, unknown: 0, unknown_saved: 0, lost: 0 };
  }

  get followers() {
    return this.names.filter((name) => name !== this.leader).map((name) => this.nodes.get(name));
  }

  /** Whether a node can acknowledge writes now. */
  counts(node) {
    return this.leads && node.name !== this.leader && isThere(node);
  }

  // ---- writes ----

  write(cell, value, mine, done = () => {}) {
    const leader = this.nodes.get(this.leader);
    const k = this.config.write_quorum;
    const lacks = !this.leads ? "Nobody leads." : this.#reachable() < k ? `The write quorum is ${k}, and too few followers answer.` : null;
    if (lacks) {
      this.tally.refused++;
      return done(503, { outcome: "not_written", detail: `${lacks} Nothing was written.` });
    }
    const write = { v: ++this.version, t: this.time.now, cell, value, k, mine, done, epoch: this.epoch,
      drawn: {}, acked: {}, outcome: "pending", took: null };
    this.writes.set(write.v, write);
    leader.values[cell] = value;
    leader.versions[cell] = write.v;
    for (const node of this.followers.filter(runs)) {
      const delay = (write.drawn[node.name] = this.#delay(node));
      if (leader.state === "up" && !node.cut) this.time.after(delay + 0.4 + 0.5 * Math.random(), () => this.#arrive(write, node));
    }
    this.told(write);
    this.time.after(TIMEOUT_MS, () => this.#answer(write, "unknown", 504));
    this.time.after(3 * TIMEOUT_MS, () => this.writes.delete(write.v));
  }

  #arrive(write, node) {
    // A delayed copy waits in the leader's process, and dies with it.
    if (!runs(node) || node.cut || write.epoch !== this.epoch || !this.leads) return;
    if (node.state === "paused") return void node.backlog.push(write);
    if (node.versions[write.cell] < write.v) {
      node.versions[write.cell] = write.v;
      node.values[write.cell] = write.value;
    }
    if (node.name in write.acked) return;
    write.acked[node.name] = this.time.now - write.t;
    const count = acks(write);
    if (count === write.k) {
      const { firm } = this.nodes.get(this.leader);
      firm[write.cell] = Math.max(firm[write.cell], write.v);
      if (write.outcome === "unknown") this.tally.unknown_saved++;
      this.#answer(write, "committed", 200);
    } else if (count === Object.keys(write.drawn).length) this.told(write);
  }

  #answer(write, outcome, status) {
    if (write.outcome !== "pending") return;
    Object.assign(write, { outcome, took: this.time.now - write.t });
    if (outcome === "committed") {
      this.tally.acknowledged++;
      this.saved[write.cell] = Math.max(this.saved[write.cell], write.v);
      this.lost.delete(write.cell);
    } else this.tally.unknown++;
    this.told(write);
    const detail = outcome === "unknown" ? "Nobody can say yet whether this was written." : undefined;
    write.done(status, { outcome, detail, version: write.v, total_time_ms: write.took });
  }

  // ---- faults ----

  kill(node) {
    Object.assign(node, { state: "down", since: this.time.now, backlog: [] });
    if (node.name !== this.leader) return;
    this.leads = false;
    for (const write of this.writes.values()) this.#answer(write, "unknown", 0);
  }

  pause(node) {
    Object.assign(node, { state: "paused", since: this.time.now });
  }

  resume(node) {
    node.state = "up";
    for (const write of node.backlog.splice(0)) this.time.after(1, () => this.#arrive(write, node));
    this.#join(node);
  }

  cut(node) {
    Object.assign(node, { cut: true, since: this.time.now });
  }

  heal(node) {
    node.cut = false;
    this.#join(node);
  }

  /** `done` is called when the node runs. */
  start(node, done) {
    Object.assign(node, { state: "starting", pid: node.pid + 100, cut: false });
    this.time.after(START_MS, () => {
      // Whoever remembers a write that the cluster has lost does not get in again by itself.
      const differs = [...this.lost].some((cell) => node.versions[cell] >= this.saved[cell]);
      node.state = differs ? "quarantined" : "up";
      node.home = node.name === this.names[0] && this.time.now + HOME_MS;
      this.#join(node);
      done();
    });
  }

  /** Start a node without its data. */
  renew(node, done) {
    Object.assign(node, emptyNode(node.name, node.pid));
    this.start(node, done);
  }

  // ---- who leads ----

  /** How many nodes must take part so that one of them has the newest saved write, and so that writes can go on. */
  get needed() {
    const k = this.config.write_quorum;
    return Math.max(this.names.length - k, k + 1);
  }

  /** Replace a leader that is silent, if that is possible; called again and again. */
  watch() {
    const leader = this.nodes.get(this.leader);
    if (this.leads && isThere(leader)) return this.#goHome();
    const silent = this.time.now - leader.since;
    if (silent < (this.leads ? SILENT_MS : DEAD_MS)) return;
    const present = [...this.nodes.values()].filter(isThere);
    if (present.length >= this.needed) this.lead(present[0]);
    else if (silent > SAID_MS) this.noLeader = this.#whyNobodyLeads(present);
  }

  /** A node takes over with what the nodes that are there know. */
  lead(node) {
    const present = [...this.nodes.values()].filter(isThere);
    Object.assign(this, { leader: node.name, leads: true, noLeader: null, epoch: this.epoch + 1 });
    node.home = 0;
    for (let cell = 0; cell < CELLS; cell++) {
      const newest = present.reduce((best, other) => (other.versions[cell] > best.versions[cell] ? other : best), node);
      node.values[cell] = newest.values[cell];
      node.versions[cell] = node.firm[cell] = newest.versions[cell];
      if (newest.versions[cell] < this.saved[cell] && !this.lost.has(cell)) {
        this.lost.add(cell);
        this.tally.lost++;
      }
    }
    for (const write of this.writes.values()) {
      const survives = write.outcome === "unknown" && !(acks(write) >= write.k) && present.some((one) => one.name in write.acked);
      if (survives) this.tally.unknown_saved++;
    }
    for (const other of this.followers) this.#join(other);
  }

  #goHome() {
    const first = this.nodes.get(this.names[0]);
    if (first.home && this.time.now > first.home && isThere(first) && first.name !== this.leader) this.lead(first);
  }

  #whyNobodyLeads(present) {
    const absent = this.names.filter((name) => !present.some((node) => node.name === name)).join(" or ");
    return `Nobody leads: ${this.needed} of the ${this.names.length} nodes must take part in an election, and ${present.length} are ` +
      `here. Start or reconnect ${absent}. If they are gone for good, run \`retinue promote\`; with --accept-loss only if that is refused.`;
  }

  /** A follower that was away gets what it missed. */
  #join(node) {
    this.time.after(30 + this.#delay(node), () => {
      const leader = this.nodes.get(this.leader);
      if (!this.counts(node) || leader.state !== "up") return;
      node.values.set(leader.values);
      node.versions.set(leader.versions);
      for (const write of this.writes.values()) if (!(node.name in write.acked)) this.#arrive(write, node);
    });
  }

  #delay(node) {
    return draw(lawOf(this.config, node.name));
  }

  /** How many followers the leader believes to be there: a follower that hangs is noticed late. */
  #reachable() {
    return this.followers.filter((node) => runs(node) && (isThere(node) || this.time.now - node.since < SILENT_MS)).length;
  }
}

const acks = (write) => Object.keys(write.acked).length;
const runs = (node) => node.state === "up" || node.state === "paused";
const isThere = (node) => node.state === "up" && !node.cut;

/** `versions` has the newest version of each key, `firm` the newest committed one. */
function emptyNode(name, pid) {
  return { name, pid, state: "down", cut: false, since: -Infinity, home: 0, backlog: [],
    values: new Uint8Array(CELLS), versions: new Float64Array(CELLS), firm: new Float64Array(CELLS) };
}
