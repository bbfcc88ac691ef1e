// Time and appearance: pause, steps, the timeline, stage mode, dark and light, and the keys for all of it.

import { readInk } from "./ink.js";
import { CELLS } from "./pictures.js";
import { timeAt } from "./race.js";
import { element } from "./rich.js";
import { momentAt } from "./timeline.js";
import { toast } from "./toast.js";

const $ = (id) => document.getElementById(id);
const root = document.documentElement;
const ACTING = "The page cannot stand still until this step is done.";

const KEYS = [
  ["0 to 9", /^\d$/, "answer a question; in free play, set the write quorum", (app, key) => app.guide.digit(key)],
  ["W", /^w$/i, "write once", (app) => app.painting.toggle(Math.floor(Math.random() * CELLS))],
  ["space", /^ $/, "pause, or go live", (app) => app.player.toggle()],
  ["\u2190 \u2192", /^Arrow(Left|Right)$/, "back or forward by one acknowledgement", (app, key) => app.player.step(key === "ArrowLeft" ? -1 : 1)],
  ["N", /^n$/i, "go on in the story", (app) => app.guide.forward()],
  ["F", /^f$/i, "larger, for a projector; escape ends it", () => stage()],
  ["D", /^d$/i, "dark or light", () => theme()],
  ["?", /^\?$/, "this list", () => $("help").showModal()],
];

export class Player {
  constructor(app) {
    this.app = app;
    $("pause").addEventListener("click", () => this.toggle());
    $("back").addEventListener("click", () => this.step(-1));
    $("forth").addEventListener("click", () => this.step(1));
    const { timeline, race } = app.view.sheets;
    dragged($("timeline"), (x) => {
      if (app.guide.isActing) toast(ACTING);
      else app.moment.jump(momentAt(timeline, x, app.history.last.t));
    });
    dragged($("race"), (x) => app.guide.plant(timeAt(race, x, app.latencies.axis)));
    $("guess").addEventListener("focus", () => $("guess").scrollIntoView({ block: "nearest" }));
    $("stage").addEventListener("click", () => stage());
    $("theme").addEventListener("click", () => theme());
    $("help-open").addEventListener("click", () => $("help").showModal());
    $("keys").append(...KEYS.flatMap(([key, , what]) => [element("dt", {}, key), element("dd", {}, what)]));
    document.addEventListener("keydown", (event) => this.#key(event));
    document.addEventListener("fullscreenchange", () => document.fullscreenElement || stage(false));
    if (matchMedia("(prefers-color-scheme: dark)").matches) theme(true);
  }

  toggle() {
    const { moment } = this.app;
    if (!moment.live) return moment.play();
    if (this.app.guide.isActing) return toast(ACTING);
    moment.pause();
    this.#offer();
  }

  step(direction) {
    if (this.app.guide.isActing) return toast(ACTING);
    this.app.moment.step(direction);
    this.#offer();
  }

  /** What the cluster says of the write that stands on the page. */
  #offer() {
    const { write } = this.app.moment;
    if (write) this.app.requests.offer(`/writes/${write.v}`);
  }

  #key(event) {
    const { target, key } = event;
    if (event.ctrlKey || event.metaKey || event.altKey || $("help").open) return;
    if (!$("keys-on").checked && target !== $("timeline")) return;
    if (this.app.data.isOpen && (target.matches("input, select") || !/^[fd?]$/i.test(key))) return; // that view only reads
    if (target.matches("input") && /^Arrow/.test(key)) return;
    if (target.matches("button, [type=radio]") && /^ $|Enter/.test(key)) return;
    const found = KEYS.find(([, test]) => test.test(key));
    if (!found) return;
    event.preventDefault();
    if (!event.repeat || /^Arrow/.test(key)) found[3](this.app, key);
  }
}

/** Everything larger, and only what a hall needs. */
function stage(on = !root.hasAttribute("data-stage")) {
  root.toggleAttribute("data-stage", on);
  if (on) root.requestFullscreen?.().catch(() => {});
  else if (document.fullscreenElement) document.exitFullscreen();
}

function theme(dark = root.dataset.theme !== "dark") {
  root.dataset.theme = dark ? "dark" : "light";
  $("theme").textContent = dark ? "Light" : "Dark";
  readInk();
}

/** Call `move` with the place of the pointer while it is down. */
function dragged(place, move) {
  const at = (event) => move(event.clientX - place.getBoundingClientRect().left);
  place.addEventListener("pointerdown", (event) => {
    place.setPointerCapture(event.pointerId);
    at(event);
  });
  place.addEventListener("pointermove", (event) => event.buttons && at(event));
}
