// A cluster inside the page: the same events, requests and answers as a real one (docs/reference/http.md).
//
// For pages that get no practice nodes, and for tests.

import { CELLS, PICTURES, cellOf, keyOf, packed } from "./pictures.js";
import { Replication } from "./replication.js";
import { lawOf, reach } from "./theory.js";
import { VirtualTime } from "./time.js";

const TICK_MS = 100;
const TRACES = 2; // writes told in a tick, beside those that were asked for
const PICTURE_MS = 14000;
const PAST_MS = 30000; // so that there is something to see at once
const STEP_MS = 500; // a page that hung catches up so much at most: a story must get its turn before far copies arrive
const URL = "http://127.0.0.1:8000";
const RULES = { write_quorum: 3, min_delay_ms: 0, max_delay_ms: 1000, delay_distribution: "uniform", links: {} };
const DONE = { kill: "killed", pause: "paused", resume: "goes on", cut: "cut off", heal: "connected again" };

export class Simulation {
  constructor() {
    this.time = new VirtualTime(Date.now() - PAST_MS);
    const names = ["leader", "follower1", "follower2", "follower3", "follower4", "follower5"];
    this.replication = new Replication(this.time, names, { ...RULES }, (write) => this.#told(write));
    this.since = this.time.now;
    this.slowest = 0;
    this.took = [];
    this.traces = TRACES;
    this.tell = () => {};
    this.#setRate(5);
    this.#tick();
  }

  /** Call `tell(name, data)` for each event, beginning with `hello` and the last half minute. */
  connect(tell) {
    this.tell = tell;
    const { names } = this.replication;
    const members = names.map((name, i) => ({ name, url: `http://127.0.0.1:${8000 + i}` }));
    const can = ["config", "write", "processes", "load", "promote"];
    tell("hello", { t: this.time.now, source: "simulation", url: URL, page: "http://127.0.0.1:7900", members, can });
    this.time.advance(PAST_MS);
    let before = performance.now();
    this.timer = setInterval(() => {
      const now = performance.now();
      this.time.advance(Math.min(now - before, STEP_MS));
      before = now;
    }, 16);
  }

  close() {
    clearInterval(this.timer);
  }

  /** What an HTTP request would do. Resolves to `{status, body}`. */
  request(method, path, body = {}) {
    const [, first, name, act] = path.split("/");
    const { replication } = this;
    return new Promise((answer) => {
      const done = (status, content = {}) => answer({ status, body: content });
      if (first === "kv" && method === "PUT") replication.write(cellOf(path.slice(4)), body.value, true, done);
      else if (first === "status") done(200, { leader: replication.leader, no_leader: replication.noLeader });
      else if (first === "config") this.#configure(body, done);
      else if (first === "load") done(200, this.#setRate(body.writes_per_second));
      else if (first === "nodes") this.#act(replication.nodes.get(name), act, body, done);
      else done(404, { detail: "Nothing is at this address." });
    });
  }

  #act(node, act, body, done) {
    const { replication } = this;
    const finish = (what) => {
      this.#changed(`${node.name} ${what}`);
      done(200, { node: node.name, pid: node.pid });
    };
    if (act === "start" && node.state !== "down") return done(409, { detail: `${node.name} runs already.` });
    if (act === "start" || act === "renew") return replication[act](node, () => finish("started"));
    if (act !== "promote") {
      replication[act](node);
      return finish(DONE[act]);
    }
    if (replication.noLeader && !body.accept_loss) return done(503, { detail: replication.noLeader });
    replication.lead(node);
    finish("leads");
  }

  #configure(patch, done) {
    const { config } = this.replication;
    const links = patch.links === null ? {} : { ...config.links, ...patch.links };
    for (const name of Object.keys(links)) if (links[name] === null) delete links[name];
    const wanted = { ...config, ...patch, links };
    const { write_quorum: k, min_delay_ms: min, max_delay_ms: max } = wanted;
    if (min > max) return done(409, { detail: "The smallest delay would be above the largest: nothing was changed." });
    const needed = Math.max(k, config.write_quorum);
    const present = this.replication.followers.filter((node) => this.replication.counts(node)).length;
    if (!this.replication.leads) return done(503, { detail: "Nobody leads, so nothing was changed." });
    if (k !== config.write_quorum && present < needed) {
      return done(503, { detail: `The write quorum was not changed: that needs ${needed} followers, and ${present} can answer. Bring a follower back.` });
    }
    const said = [];
    if (k !== config.write_quorum) said.push(`quorum ${k}`);
    if (min !== config.min_delay_ms || max !== config.max_delay_ms) said.push(`delay ${min} to ${max} ms`);
    if (JSON.stringify(links) !== JSON.stringify(config.links)) said.push("one link changed");
    Object.assign(config, wanted);
    if (said.length) this.#changed(said.join(", "));
    done(200, config);
  }

  /** Count latencies again once the slowest copy of the old or new rules is there. Before, only quick writes are
   * answered, and their median flatters. */
  #changed(text) {
    const { followers, config } = this.replication;
    const slowest = Math.max(...followers.map((node) => reach(lawOf(config, node.name))));
    this.since = Math.max(this.since, this.time.now + Math.max(slowest, this.slowest));
    this.slowest = slowest;
    this.took = [];
    this.tell("note", { t: this.time.now, text });
  }

  // ---- load ----

  #setRate(rate) {
    this.rate = rate;
    const round = (this.round = {});
    const next = () => {
      if (round !== this.round) return;
      this.#paint();
      this.time.after((1000 / rate) * (0.7 + 0.6 * Math.random()), next);
    };
    if (rate > 0) this.time.after(200 / rate, next);
    return { writes_per_second: rate };
  }

  /** Write a key whose shade differs from the picture of this moment, or any if none does. */
  #paint() {
    const picture = PICTURES[Math.floor(this.time.now / PICTURE_MS) % PICTURES.length];
    const { values } = this.replication.nodes.get(this.replication.leader);
    let cell = Math.floor(Math.random() * CELLS);
    for (let tries = 0; tries < CELLS && values[cell] === picture[cell]; tries++) cell = (cell + 37) % CELLS;
    this.replication.write(cell, picture[cell], false);
  }

  // ---- events ----

  #told(write) {
    if (write.outcome === "committed" && !write.counted) {
      write.counted = true;
      if (this.time.now >= this.since) this.took.push(write.took);
    }
    if (write.followed ??= write.mine || this.traces-- > 0) {
      this.tell("write", { ...write, key: keyOf(write.cell), drawn: { ...write.drawn }, acked: { ...write.acked } });
    }
  }

  #tick() {
    const { replication } = this;
    const before = replication.leader;
    replication.watch();
    if (replication.leader !== before) this.#changed(`${replication.leader} leads`);
    this.traces = TRACES;
    const leader = replication.nodes.get(replication.leader);
    const holds = {};
    for (const node of replication.followers) {
      if (node.state !== "quarantined") holds[node.name] = packed((cell) => node.versions[cell] >= leader.versions[cell]);
    }
    const picture = { since: this.since, keys: leader.values.join(""), holds, pending: packed((cell) => leader.versions[cell] > leader.firm[cell]) };
    const leads = replication.leads && leader.state === "up";
    const isShort = replication.followers.filter((node) => replication.counts(node)).length < replication.config.write_quorum;
    this.tell("tick", {
      t: this.time.now, leader: leads ? leader.name : null, trouble: !leads ? "no_leader" : isShort ? "too_few_followers" : null,
      ...(leads && picture), epoch: replication.epoch, config: { ...replication.config }, load: this.rate,
      nodes: [...replication.nodes.values()].map((node) => ({
        name: node.name, state: node.cut && node.state === "up" ? "cut" : node.state, pid: node.pid, counts: leads && replication.counts(node),
      })),
      tally: { ...replication.tally }, took: { count: this.took.length, ms: this.took.slice(0, 100) },
      lost: replication.lost.size ? packed((cell) => replication.lost.has(cell)) : undefined,
    });
    this.took = [];
    this.time.after(TICK_MS, () => this.#tick());
  }
}
