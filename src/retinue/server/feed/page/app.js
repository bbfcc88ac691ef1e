// The page is a function of one moment: events fill the history, `Moment` says which moment is shown, `View` draws it.

import { DataPanel } from "./data.js";
import { Guide } from "./guide.js";
import { History } from "./history.js";
import { Latencies } from "./latencies.js";
import { LiveCluster } from "./live.js";
import { Moment } from "./moment.js";
import { Nodes } from "./nodes.js";
import { Painting } from "./painting.js";
import { Player } from "./player.js";
import { Quorums } from "./quorums.js";
import { Requests, hasFailed } from "./requests.js";
import { Rules } from "./rules.js";
import { Simulation } from "./simulation.js";
import { showRealSource, showSimulatedSource, whyNoEvents, whyNoPractice } from "./source.js";
import { toast } from "./toast.js";
import { takeToken } from "./token.js";
import { View } from "./view.js";

const $ = (id) => document.getElementById(id);
const PATIENT_MS = 700;
const LONGEST_WAIT_MS = 60000;
const SILENT_MS = 4000; // a dashboard sends a tick of its own after half as long
const still = matchMedia("(prefers-reduced-motion: reduce)");

class App {
  hello = { members: [] };
  allowed = []; // what the controls may do now
  #isRefused = false; // the page shows why the last control had no effect
  whySimulated = null; // why this page gets no practice nodes

  constructor() {
    this.data = new DataPanel();
    this.quorums = new Quorums();
    this.#forget();
    this.view = new View(this);
    this.nodes = new Nodes(this);
    this.rules = new Rules(this);
    this.painting = new Painting(this);
    this.requests = new Requests(this);
    this.guide = new Guide(this);
    this.player = new Player(this);
  }

  get tick() { return this.moment.tick; }

  send(method, path, body) {
    return this.requests.send(method, path, body);
  }

  /** The request of a control, which is sent only while controls with this ability are allowed. The page shows its effect, or why it has none. */
  async control(ability, method, path, body) {
    if (!this.allowed.includes(ability)) return toast(this.rules.whyLocked);
    const { source } = this;
    toast("");
    this.#isRefused = false;
    this.moment.play();
    const waits = `Waiting for the cluster.${body?.write_quorum ? " A change of the quorum needs enough followers." : ""}`;
    const slow = ability !== "write" && setTimeout(() => this.#isRefused || toast(waits, LONGEST_WAIT_MS), PATIENT_MS);
    const answer = await this.send(method, path, body);
    clearTimeout(slow);
    if (this.#isRefused) return; // later refusals follow from the first
    this.#isRefused = hasFailed(answer) && source === this.source;
    if (this.#isRefused || slow) toast(this.#isRefused ? answer.body.detail : "");
  }

  allow(abilities) {
    this.allowed = abilities;
    this.rules.members(Math.max(0, this.hello.members.length - 1));
  }

  /** Whether the page shows the user's cluster. A dashboard without one has its practice cluster in that place. */
  get showsOwn() { return this.source?.path === "" && !this.hello.page?.includes("/practice/"); }

  /** Show what the page's server has: its cluster, or else a simulation. `real` is that of `LiveCluster.find`. */
  start(real) {
    if (real && !real.refusal) return this.#use(real);
    this.whySimulated = whyNoEvents(real?.refusal);
    return this.#simulate(this.whySimulated);
  }

  showOwn() {
    return this.#use(new LiveCluster());
  }

  /** Show a new cluster to play with: real nodes if the dashboard starts them for this page, else simulated ones. */
  async practise() {
    await this.started; // a button may be pressed before the page knows its server
    if (this.whySimulated) return this.#simulate(this.whySimulated);
    this.source.close();
    const { cluster, problem } = await LiveCluster.practice();
    return cluster ? this.#use(cluster) : this.#simulate([`The practice nodes did not start. ${problem}`]);
  }

  /** Show the practice cluster again that this tab had before a reload. */
  resume(path) {
    return this.#use(new LiveCluster(path));
  }

  #simulate(reason) {
    showSimulatedSource(reason);
    return this.#use(new Simulation());
  }

  /** Show this cluster from now on. Resolves with the first news of it. */
  #use(source) {
    this.source?.close();
    this.source = source;
    this.#forget();
    this.view.scene = null;
    this.requests.offer("/status");
    return new Promise((heard) => {
      source.connect((name, data) => {
        if (source !== this.source) return;
        this.#hear(name, data);
        heard();
      });
    });
  }

  frame(wall) {
    requestAnimationFrame((next) => this.frame(next));
    if (!this.history.last || !this.nodes.rows.length) return;
    if (wall > this.heardAt + SILENT_MS) this.history.loseTrack();
    this.moment.run(wall);
    this.latencies.follow(this.history, this.tick);
    this.view.draw(wall);
  }

  #forget() {
    $("story").classList.add("stale");
    this.history = new History();
    this.quorums.forget();
    this.latencies = new Latencies();
    this.moment = new Moment(this.history, this.latencies, () => still.matches);
  }

  #hear(name, data) {
    if (name === "hello") this.#meet(data);
    else if (name === "gone") showRealSource(`connection lost, trying again${this.source.refusal ? `: ${this.source.refusal.body.detail}` : ""}`);
    else if (name === "ended") this.#end(data.detail);
    else this.history.add(name, data);
    if ((name === "gone" || name === "ended") && this.history.last) this.history.loseTrack();
    if (name === "tick") this.heardAt = performance.now();
    if (name === "tick") this.moment.heard(data);
    if (name === "tick") this.quorums.add(data);
  }

  #end(reason) {
    showRealSource("practice cluster, ended");
    this.guide.stop(reason);
  }

  #meet(hello) {
    const names = ({ members }) => members.map(({ name }) => name).join();
    if (names(hello) !== names(this.hello)) {
      this.#forget();
      this.view.scene = null;
    }
    this.hello = hello;
    this.history.isPainted = !this.showsOwn;
    if (hello.behind) this.moment.behind = hello.behind;
    this.nodes.members(hello.members.length - 1);
    this.rules.members(hello.members.length - 1);
    if (hello.source === "simulation") return;
    showRealSource(this.showsOwn ? "your cluster" : "practice cluster");
    if (this.source.path) return;
    this.whySimulated = whyNoPractice(hello);
    if (this.showsOwn) this.guide.offerOwn();
    else $("data-open").textContent = "Practice data";
  }
}

// An address that differs only in its token loads no page by itself.
addEventListener("hashchange", () => takeToken() && location.reload());

const wantsData = () => /#data\b/.test(location.hash);
const app = new App();
const finding = LiveCluster.find();
app.started = finding.then((real) => app.start(real));
await app.started;
if (wantsData()) app.data.open();
else app.guide.welcome(location.hash);
if ((await finding) && location.hash === "#story=1" && !app.guide.hasBegun) app.data.awaitKeys();
addEventListener("hashchange", () => wantsData() && app.data.open());
app.frame(performance.now());
