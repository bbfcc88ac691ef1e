// Leads through the stories: says, asks, acts, reveals. In free play it says which rule is in force.

import { load } from "./acts.js";
import { rows } from "./history.js";
import { element, rich, write } from "./rich.js";
import { ScriptedCluster, StoryStopped, sleep } from "./script.js";
import { FIRST_RULES, STORIES } from "./stories.js";
import { NUMBER, ORDINAL, capital, follower, spoken } from "./words.js";

const $ = (id) => document.getElementById(id);
const ENOUGH = 300; // writes until the median is told: it then scatters by some 10 ms
const CURVE_MS = 900;
const TOLD_MS = 400; // after a change, ticks show it within so long

const WELCOME = rich`*One leader, five followers, the same data.* When is a write safe, and what does it cost to be sure? Six questions, five minutes.`;
const ENDED = "Its practice cluster has ended: another page began a story, the dashboard was restarted, or nobody looked for ten minutes.";
const FREE = STORIES.length;
const OWN = FREE + 1;
const FREE_PLAY = { prepare: [FIRST_RULES, load(5)], allows: ["config", "write", "load", "processes", "promote"] };

export class Guide {
  #guesses = [];
  #theoryFrom = -Infinity; // when the curve began to be drawn
  #revealed = null;
  #measuring = null;
  #reveal = null;
  #onward = null; // the button that leads to the next step
  #running = null; // the story that has begun, and was neither left nor stopped
  #cluster = null; // that of the story
  #starting = Promise.resolve(); // resolves when the last cluster that was requested has started
  #asks = false; // the buttons are the choices of a question
  #describes = false; // the text is the rule in force
  #byKeyboard = false; // the last button was pressed with a key, so the next one gets the focus
  #turn = null; // which opening is the last one: an earlier one that still waits gives up

  constructor(app) {
    this.app = app;
    this.buttons = [...STORIES.map((story) => story.title), "Free play", "Your cluster"].map((title, i) => {
      const button = element("button", { type: "button", hidden: i === OWN }, title);
      button.addEventListener("click", () => (app.data.isOpen && i === this.#running ? this.#return() : this.begin(i, i === FREE && !this.hasBegun && sessionStorage.freePlay)));
      if (i < STORIES.length) $("stories").append(element("li", {}, button));
      else $("data-open").before(button);
      return button;
    });
    // The second click of a double click would hit the button that has taken the place of the first.
    addEventListener("click", (event) => {
      if (event.detail > 1 && event.target.closest("nav, #guide-acts, .node-acts")) event.stopPropagation();
    }, true);
  }

  get hasBegun() { return this.#turn !== null; }

  /** Whether a step is under way. It follows the cluster, so the page must not stand still meanwhile. */
  get isActing() { return Boolean($("guide-acts").querySelector(":disabled")); }

  /** Offer the view of the user's cluster. */
  offerOwn() {
    this.buttons[OWN].hidden = false;
  }

  /** What is seen first. An address may name a story, but only a person begins it: links change no cluster. */
  welcome(hash) {
    const number = Math.min(Math.max(1, /story=(\d+)/.exec(hash)?.[1] ?? 1), STORIES.length);
    const story = hash === "#free" ? FREE : number - 1;
    if (this.hasBegun) return;
    if (hash === "#cluster" && !this.buttons[OWN].hidden) return this.begin(OWN);
    if (story === FREE && this.app.whySimulated) return this.begin(FREE);
    if (story === FREE && sessionStorage.freePlay) return this.begin(FREE, sessionStorage.freePlay);
    this.#mark(story);
    this.#say(WELCOME, [["Begin", () => this.begin(story), true]]);
  }

  /** Begin a story or free play on a new cluster, or show the user's cluster. With a `path`, go on with that cluster. */
  async begin(story, path) {
    const turn = this.#leave();
    const { app } = this;
    app.data.close();
    this.#mark(story);
    this.#say(story === OWN || path || app.whySimulated ? [] : rich`Six practice nodes are starting.`, []);
    // One at a time, because the dashboard keeps only the practice cluster that it has started last.
    this.#starting = this.#starting.then(() => {
      if (turn === this.#turn) return story === OWN ? app.showOwn() : path ? app.resume(path) : app.practise();
    });
    await this.#starting;
    if (turn !== this.#turn) return;
    sessionStorage.freePlay = (story === FREE && app.source.path) || "";
    if (story === OWN) {
      this.#say(rich`*The state of your cluster is unknown.* No node has reported yet.`, []);
      this.#describes = true;
      return app.hello.members.length > 1 ? app.data.openSummary() : app.data.open();
    }
    const { prepare, allows = [], steps } = STORIES[story] ?? FREE_PLAY;
    this.#running = story;
    this.#cluster = new ScriptedCluster(app);
    await this.#act(async (cluster) => {
      if (path) return;
      await cluster.expect((tick) => tick?.nodes.some((one) => one.counts), "The nodes did not report");
      await cluster.all(prepare);
    }, () => {
      app.allow(allows);
      this.#describes = story === FREE;
      return steps ? this.#open(steps, 0) : this.#say([], []);
    });
  }

  /** The story must not go on, because what it would say is not true. */
  stop(reason = ENDED) {
    const { story } = this;
    this.#leave();
    this.#say(rich`*${story < FREE ? "The story" : "Free play"} stops here.* ${reason}`, [["Begin again", () => this.begin(story), true]]);
  }

  /** Go on with the story behind the view of the data. */
  #return() {
    this.app.data.close();
    this.#mark(this.#running);
  }

  /** End whatever goes on, and lock the controls. */
  #leave() {
    this.#clear();
    this.#describes = false;
    this.#running = null;
    this.app.allow([]);
    return (this.#turn = {});
  }

  /** Called a few times a second. */
  look(tick) {
    const { latencies, allowed } = this.app;
    if (this.#describes) this.#update([...(this.story === FREE ? this.#score() : []), ...ruleOf(tick, latencies, allowed)]);
    if (this.#reveal && latencies.since === this.#reveal.since && latencies.total >= ENOUGH) this.#tell();
    if (!this.#measuring || tick.t <= this.#measuring.from) return; // the pile is still that of the old rules
    const { now, guess, button, conditions } = this.#measuring;
    if (tick.trouble === "no_events") return;
    if (JSON.stringify(tick.config) !== conditions.rules) return this.stop("The cluster's rules changed during the measurement.");
    if (counting(tick) !== conditions.nodes) return this.stop("Other followers answer than when the measurement began. A very busy machine can cause that.");
    button.textContent = `Measuring, ${Math.round(100 * Math.min(1, latencies.total / ENOUGH))} %`;
    if (latencies.total < ENOUGH) return;
    this.#measuring = null;
    this.#theoryFrom = performance.now();
    this.#reveal = { since: latencies.since, say: (truth) => now.reveal(guess, truth) };
    this.#say([], [this.#onward]);
    this.#tell();
    this.#guesses.push(Math.abs(guess - this.#revealed));
  }

  /** The flag of the guess, and how far the curve is drawn. */
  flag(wall) {
    const field = $("guess");
    return {
      guess: field.hidden ? null : Number(field.value),
      held: document.activeElement === field,
      revealed: this.#revealed,
      theory: Math.min(1, Math.max(0, (wall - this.#theoryFrom) / CURVE_MS)),
    };
  }

  /** Put the flag there, while there is one to put. */
  plant(ms) {
    if (!$("guess").disabled) $("guess").value = ms; // the field rounds it
  }

  /** What the key N does. */
  forward() {
    const first = $("guide-acts").querySelector(".first");
    if (first) first.click();
    else $("guide-acts").firstChild?.focus(); // a question
  }

  /** What a digit does: answer a question, or else set the quorum. */
  digit(key) {
    if (this.#asks) $("guide-acts").children[key]?.click();
    else if (key !== "0") this.app.control("config", "PATCH", "/config", { write_quorum: Number(key) });
  }

  // ---- steps ----

  #open(steps, place, answer) {
    const now = steps[place];
    this.#clear();
    const goOn = (told) => (place + 1 < steps.length ? this.#open(steps, place + 1, told) : this.begin(this.story + 1));
    this.#onward = [now.next ?? "Next", () => goOn(), true];
    this.#say(typeof now.text === "function" ? now.text(answer, this.#cluster.tick) : now.text, this.#choices(now, goOn));
    this.#asks = Array.isArray(now.ask);
    if (now.point) $(now.point).classList.add("pointed");
    if (now.ask === "ms") {
      Object.assign($("guess"), { hidden: false, disabled: false, value: now.start });
      $("guess").focus({ preventScroll: true }); // so that the arrow keys move the flag at once
    }
    if (now.enter) this.#act(now.enter, () => {});
  }

  #choices(now, goOn) {
    if (now.ask === "ms") return [["Show me", (button) => this.#measure(now, button), true]];
    if (now.ask) return now.ask.map((choice, i) => [choice, () => this.#answer(now, i), false]);
    if (!now.act) return [this.#onward];
    const act = () => this.#act(now.run, (told) => now.next || goOn(told));
    return now.next ? [[now.act, act, false], this.#onward] : [[now.act, act, true]];
  }

  /** Do `work` on the cluster, and call `then` with its result, unless the story was left. If it fails, the story stops. */
  async #act(work, then) {
    const turn = this.#turn;
    try {
      const told = await work(this.#cluster);
      if (turn === this.#turn) await then(told);
    } catch (error) {
      if (!(error instanceof StoryStopped)) throw error;
      if (turn === this.#turn) this.stop(error.message);
    }
  }

  async #measure(now, button) {
    const measuring = (this.#measuring = { now, button, guess: Number($("guess").value), from: Infinity });
    const [k, links] = now.measures;
    this.#theoryFrom = Infinity;
    $("guess").disabled = true;
    button.textContent = "Measuring";
    await this.#act(async (cluster) => {
      await cluster.all(typeof now.requests === "function" ? now.requests(cluster) : now.requests);
      await sleep(TOLD_MS);
      const isReady = (tick) => tick.config.write_quorum === k && tick.nodes.filter((one) => one.counts).length === links;
      await cluster.expect(isReady, `The cluster did not reach a quorum of ${k} with ${links} followers`);
      return cluster.tick;
    }, (tick) => Object.assign(measuring, { from: tick.t, conditions: { rules: JSON.stringify(tick.config), nodes: counting(tick) } }));
    await new Promise(() => {}); // the button stays as it is until the answer takes its place
  }

  #answer(now, choice) {
    return this.#act(now.run, (right) => {
      const said = choice === right ? "Right: " : `You said ${now.ask[choice]}. `;
      this.#say(rich`_${said}_${now.reveal(right)}`, [this.#onward]);
    });
  }

  /** More writes make the median better: the sentence follows the picture, without being read out again. */
  #tell() {
    const truth = Math.round(this.app.latencies.quantile(0.5));
    if (truth === this.#revealed) return;
    const first = this.#revealed === null;
    this.#revealed = truth;
    this.#update(this.#reveal.say(truth), first);
  }

  /** Guesses get better: say so once, at the end. */
  #score() {
    if (this.#guesses.length < 2) return [];
    return rich`_Your guesses were off by ${this.#guesses.slice(-4).join(", ")} ms._ `;
  }

  // ---- what is seen ----

  #mark(story) {
    this.story = story;
    document.body.classList.toggle("plays-freely", story >= STORIES.length);
    this.buttons.forEach((button, i) => (button.ariaCurrent = i === story ? "step" : null));
    history.replaceState(null, "", story < FREE ? `#story=${story + 1}` : story === FREE ? "#free" : "#cluster");
  }

  #clear() {
    this.#revealed = this.#measuring = this.#reveal = null;
    this.#theoryFrom = Math.min(this.#theoryFrom, performance.now());
    $("guess").hidden = $("guess").disabled = true;
    document.querySelector(".pointed")?.classList.remove("pointed");
  }

  #say(pieces, acts) {
    this.#asks = false;
    this.#update(pieces, true);
    $("guide-acts").replaceChildren(...acts.map(([title, act, first]) => {
      const button = element("button", { type: "button", className: first ? "first" : "" }, title);
      button.addEventListener("click", async (event) => {
        this.#byKeyboard = event.detail === 0 && document.activeElement === button;
        this.app.moment.play();
        await busy(button, () => act(button));
        this.#keepFocus(button);
      });
      return button;
    }));
    this.#keepFocus();
  }

  /** A button that is disabled or replaced drops the focus. */
  #keepFocus(button) {
    if (!this.#byKeyboard || document.activeElement !== document.body) return;
    (button?.isConnected ? button : ($("guide-acts").querySelector(".first") ?? $("guide-acts").firstChild))?.focus({ preventScroll: true });
  }

  #update(pieces, aloud = false) {
    const text = JSON.stringify(pieces);
    if (text === this.shown) return;
    this.shown = text;
    $("guide-text").setAttribute("aria-live", aloud ? "polite" : "off");
    write($("guide-text"), pieces);
  }
}

const counting = (tick) => tick.nodes.map((one) => one.counts).join();

/** A real cluster takes its time: the button says so. */
async function busy(button, work) {
  const title = button.textContent;
  const all = [...button.parentElement.children];
  for (const each of all) each.disabled = true;
  const slow = setTimeout(() => button.textContent === title && (button.textContent = "Waiting for the cluster"), TOLD_MS);
  try {
    await work();
  } finally {
    clearTimeout(slow);
    for (const each of all) each.disabled = false;
    button.textContent = title;
  }
}

/** The rule in force, in words. */
function ruleOf(tick, latencies, can) {
  const k = tick.config.write_quorum;
  const { trouble } = tick;
  if (trouble === "no_events") return rich`*This picture is out of date.* The page gets no news from ${tick.leader ? `the leader${tick.leader === "leader" ? "" : `, ${spoken(tick.leader)}`}` : "the cluster"}.`;
  if (trouble === "no_leader") return rich`Nobody leads, so nothing can be saved. Bring a node back${can.includes("promote") ? ", or force a follower to lead, which can lose saved writes" : ""}.`;
  if (trouble) return rich`${capital(NUMBER[latencies.links])} can answer and ${NUMBER[k]} ${k === 1 ? "is" : "are"} needed: every write is refused.`;
  const all = k === tick.nodes.length - 1;
  const rule = !k ? "no follower" : all ? "all followers" : latencies.links === 1 ? "the one that is left" : k === latencies.links ? `all ${NUMBER[k]} that are left` : `the ${ORDINAL[k]} of ${NUMBER[latencies.links]}`;
  const gone = rows(tick).filter((one) => !one.counts).map((one) => follower(one.name));
  const away = gone.length ? ` Without an answer: ${gone.join(", ")}.` : "";
  if (!can.includes("config")) return rich`Each write waits for *${rule}*.${away} _Write a key_, and see it on its way.`;
  return rich`Each write waits for *${rule}*.${away} Change something, and see where the pile goes.`;
}
