// Leads through the stories: says, asks, acts, reveals. In free play it says which rule is in force.

import { load, mend, sleep } from "./acts.js";
import { rows } from "./history.js";
import { element, rich, write } from "./rich.js";
import { FIRST_RULES, STORIES } from "./stories.js";
import { NUMBER, ORDINAL, spoken, troubleOf } from "./words.js";

const $ = (id) => document.getElementById(id);
const ENOUGH = 300; // writes until the median is told: it then scatters by some 10 ms
const CURVE_MS = 900;
const TOLD_MS = 400; // after a change, ticks show it within so long

const WELCOME = rich`*One leader, five followers, the same data.* When is a write safe, and what does it cost to be sure? Six questions, five minutes.`;
const VALUABLE = rich`This cluster holds keys that are not of the picture. *The fire can lose the newest writes to them.*`;

export class Guide {
  #guesses = [];
  #theoryFrom = -Infinity; // when the curve began to be drawn
  #revealed = null;
  #measuring = null;
  #reveal = null;
  #onward = null; // the button that leads to the next step
  #prepared = null; // resolves when the cluster is as the step needs it, and the acts of the step are over
  #turn = null; // which opening is the last one: an earlier one that still waits gives up

  constructor(app) {
    this.app = app;
    this.buttons = [...STORIES.map((story) => story.title), "Free play"].map((title, i) => {
      const button = element("button", { type: "button" }, title);
      button.addEventListener("click", () => this.begin(i));
      if (i < STORIES.length) $("stories").append(element("li", {}, button));
      else $("data-open").before(button);
      return button;
    });
  }

  /** What is seen first. An address may name a story, but only a person begins it: links change no cluster. */
  welcome(story) {
    if (story >= STORIES.length) return this.#free();
    this.#mark(story);
    this.#say(WELCOME, [["Begin", () => this.begin(story), true]]);
  }

  /** Begin a story with all nodes there, or free play. `here`: on the cluster that is shown. */
  async begin(story, here = false) {
    const turn = (this.#turn = {});
    const { app } = this;
    app.data.close();
    this.#mark(story);
    this.#clear();
    app.moment.play();
    $("guide-acts").replaceChildren();
    await this.#prepared; // what the last story still does must hit neither this one nor another cluster
    if (turn !== this.#turn) return;
    app.moment.play();
    if (story >= STORIES.length) return this.#free();
    const { breaks, destroys } = STORIES[story];
    if (!here) {
      await app.choose(breaks);
      if (destroys && (await app.isValuable())) return this.#warn(story);
    }
    app.source.played = true;
    const waits = setTimeout(() => turn === this.#turn && this.#say(rich`All nodes are started first.`, []), TOLD_MS);
    await mend(app);
    clearTimeout(waits);
    if (turn === this.#turn) this.#open(STORIES[story].steps, 0);
  }

  #warn(story) {
    const simulate = () => this.app.simulate().then(() => this.begin(story, true));
    this.#say(VALUABLE, [["Burn this one", () => this.begin(story, true), false], ["Burn a simulated one", simulate, true]]);
  }

  /** Called a few times a second. */
  look(tick) {
    const { latencies, hello } = this.app;
    if (this.buttons.at(-1).hasAttribute("aria-current")) this.#update([...this.#score(), ...ruleOf(tick, latencies, hello.can)]);
    if (this.#reveal && latencies.since === this.#reveal.since) this.#tell();
    if (!this.#measuring || tick.t <= this.#measuring.from) return; // the pile is still that of the old rules
    const { now, guess, button } = this.#measuring;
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
    $("guide-acts").querySelector(".first:not(:disabled)")?.click();
  }

  // ---- steps ----

  #open(steps, place, answer) {
    const now = steps[place];
    this.#clear();
    const goOn = (told) => {
      this.app.moment.play();
      return place + 1 < steps.length ? this.#open(steps, place + 1, told) : this.begin(this.story + 1);
    };
    this.#onward = [now.next ?? "Next", () => goOn(), true];
    this.#say(typeof now.text === "function" ? now.text(answer) : now.text, this.#choices(now, goOn));
    if (now.point) $(now.point).classList.add("pointed");
    if (now.ask === "ms") {
      Object.assign($("guess"), { hidden: false, disabled: false, value: now.start });
      $("guess").focus({ preventScroll: true }); // so that the arrow keys move the flag at once
    }
    this.#prepared = this.app.all(listed(now.prepare, this.app));
    this.#prepared.then(() => now.enter?.(this.app));
  }

  #choices(now, goOn) {
    if (now.ask === "ms") return [["Show me", (button) => this.#measure(now, button), true]];
    if (now.ask) return now.ask.map((choice, i) => [choice, () => this.#answer(now, i), false]);
    if (!now.act) return [this.#onward];
    const act = () => this.#act(() => now.run(this.app), (told) => now.next || goOn(told));
    return now.next ? [[now.act, act, false], this.#onward] : [[now.act, act, true]];
  }

  /** Do `work` once the step is prepared, and call `then` with its result; each only if the story was not left. */
  async #act(work, then) {
    const turn = this.#turn;
    const working = this.#prepared.then(() => turn === this.#turn && work());
    // The next story mends what the ticks show as broken.
    this.#prepared = Promise.allSettled([working]).then(() => turn === this.#turn || sleep(TOLD_MS));
    const told = await working;
    if (turn === this.#turn) await then(told);
  }

  async #measure(now, button) {
    const measuring = (this.#measuring = { now, button, guess: Number($("guess").value), from: Infinity });
    this.app.moment.play();
    this.#theoryFrom = Infinity;
    $("guess").disabled = true;
    button.textContent = "Measuring";
    await this.#act(() => this.app.all(listed(now.requests, this.app)), () => sleep(TOLD_MS));
    measuring.from = this.app.history.last.t;
    await new Promise(() => {}); // the button stays as it is until the answer takes its place
  }

  #answer(now, choice) {
    const said = choice === now.right ? "Right: " : `You said ${now.ask[choice]}. `;
    return this.#act(() => now.run(this.app), (seen) => seen && this.#say(rich`_${said}_${now.reveal()}`, [this.#onward]));
  }

  /** More writes make the median better: the sentence follows the picture, without being read out again. */
  #tell() {
    const truth = Math.round(this.app.latencies.quantile(0.5));
    if (truth === this.#revealed) return;
    const first = this.#revealed === null;
    this.#revealed = truth;
    this.#update(this.#reveal.say(truth), first);
  }

  async #free() {
    const turn = this.#turn;
    this.#mark(STORIES.length);
    this.#say([], []);
    const { app } = this;
    await app.own();
    if (turn === this.#turn && app.source === app.real) app.data.openSummary();
    if (!app.source.played) return;
    app.source.played = false;
    await mend(app);
    if (turn === this.#turn) this.#prepared = app.all([FIRST_RULES, load(5)]);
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
    history.replaceState(null, "", story < STORIES.length ? `#story=${story + 1}` : "#free");
  }

  #clear() {
    this.#revealed = this.#measuring = this.#reveal = null;
    this.#theoryFrom = Math.min(this.#theoryFrom, performance.now());
    $("guess").hidden = $("guess").disabled = true;
    document.querySelector(".pointed")?.classList.remove("pointed");
  }

  #say(pieces, acts) {
    this.#update(pieces, true);
    $("guide-acts").replaceChildren(...acts.map(([title, act, first]) => {
      const button = element("button", { type: "button", className: first ? "first" : "" }, title);
      button.addEventListener("click", () => busy(button, () => act(button)));
      return button;
    }));
  }

  #update(pieces, aloud = false) {
    const text = JSON.stringify(pieces);
    if (text === this.shown) return;
    this.shown = text;
    $("guide-text").setAttribute("aria-live", aloud ? "polite" : "off");
    write($("guide-text"), pieces);
  }
}

const listed = (requests, app) => (typeof requests === "function" ? requests(app) : (requests ?? []));

/** A real cluster takes its time: the button says so. */
async function busy(button, work) {
  const title = button.textContent;
  button.disabled = true;
  const slow = setTimeout(() => button.textContent === title && (button.textContent = "Waiting for the cluster"), TOLD_MS);
  try {
    await work();
  } finally {
    clearTimeout(slow);
    Object.assign(button, { disabled: false, textContent: title });
  }
}

/** The rule in force, in words. */
function ruleOf(tick, latencies, can) {
  const k = tick.config.write_quorum;
  const trouble = troubleOf(tick, latencies);
  if (trouble === "nobody leads") return rich`Nobody leads, so nothing can be saved. Start a node${can.includes("promote") ? ", or let a follower lead" : ""}.`;
  if (trouble) return rich`${capital(NUMBER[latencies.links])} can answer and ${NUMBER[k]} are needed: every write is refused.`;
  const all = k === tick.nodes.length - 1;
  const rule = !k ? "no follower" : all ? "all followers" : k === latencies.links ? `all ${NUMBER[k]} that are left` : `the ${ORDINAL[k]} of ${NUMBER[latencies.links]}`;
  const gone = rows(tick).filter((one) => !one.counts).map((one) => spoken(one.name));
  const away = gone.length ? ` Without an answer: ${gone.join(", ")}.` : "";
  if (!can.includes("config")) return rich`Each write waits for *${rule}*.${away}`;
  // A page that a node serves has neither load nor a server that restores the rules.
  const until = can.includes("load") ? " Closing the page undoes its changes." : "";
  return rich`Each write waits for *${rule}*.${away} Change something, and see where the pile goes.${until}`;
}

const capital = (text) => text[0].toUpperCase() + text.slice(1);
