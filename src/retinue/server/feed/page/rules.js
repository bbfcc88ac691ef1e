// The rules of the cluster as sentences with knobs. Each change is a request, and what the page shows comes back from
// the cluster: a change made with curl moves the same sliders.

import { rows } from "./history.js";
import { element } from "./rich.js";
import { lawOf } from "./theory.js";
import { spoken } from "./words.js";

const $ = (id) => document.getElementById(id);
const RATES = [0, 1, 2, 5, 10, 20, 50, 100, 200, 500, 1000];
const HELD_MS = 600; // a knob that was just moved is not moved back by an older tick
const SEND_MS = 120;

export class Rules {
  #touched = -Infinity;
  #links = {};

  constructor(app) {
    this.app = app;
    const delay = () => {
      const [min, max] = this.#ends();
      const links = Object.keys(this.#links).length ? { links: null } : {}; // the sentence is about all followers
      app.control("config", "PATCH", "/config", { min_delay_ms: min, max_delay_ms: max, ...links });
    };
    this.#on("delay-min", delay);
    this.#on("delay-max", delay);
    this.#on("load", () => app.control("load", "PUT", "/load", { writes_per_second: RATES[$("load").value] }));
  }

  members(count) {
    const { allowed: can, showsOwn } = this.app;
    const inPractice = document.body.classList.contains("plays-freely") ? "Free play is not running." : "The story sets the rules. In Free play, you do.";
    this.whyLocked = showsOwn ? "The page only shows your cluster. Change it with retinue config." : inPractice;
    Object.assign($("why-disabled"), { textContent: this.whyLocked, hidden: can.includes("config") });
    $("load").closest(".rule").hidden = showsOwn;
    $("lost").parentElement.hidden = showsOwn; // only writes of the picture are checked on a new leader
    $("load").disabled = !can.includes("load");
    for (const id of ["delay-min", "delay-max"]) $(id).disabled = !can.includes("config");
    $("quorum-of").textContent = `of ${count} followers have it.`;
    $("quorum").replaceChildren(...Array.from({ length: count }, (_, i) => {
      const input = element("input", { type: "radio", name: "quorum", value: i + 1, disabled: !can.includes("config") });
      input.addEventListener("change", () => this.app.control("config", "PATCH", "/config", { write_quorum: i + 1 }));
      return element("label", {}, input, element("span", {}, i + 1));
    }));
  }

  show(tick) {
    const { config, load } = tick;
    this.#links = config.links;
    if (performance.now() - this.#touched <= HELD_MS) return;
    const laws = rows(tick).map((node) => ({ ...lawOf(config, node.name), name: node.name }));
    const { min, max } = spanOf(laws);
    for (const id of ["delay-min", "delay-max"]) $(id).max = Math.max(1000, max);
    $("delay-min").value = min;
    $("delay-max").value = max;
    $("load").value = RATES.findIndex((rate) => rate >= (load ?? 0));
    $("quorum").querySelectorAll("input").forEach((input, i) => (input.checked = i + 1 === config.write_quorum));
    const usual = delayOf(lawOf(config, ""));
    const odd = laws.filter((law) => delayOf(law) !== usual);
    const delays = !odd.length ? usual : odd.length > 1 || laws.length === 1 ? delayOf(spanOf(laws)) : `${usual} (${spoken(odd[0].name)}: ${delayOf(odd[0])})`;
    $("delay-says").textContent = `${delays}.`;
    this.#sayLoad(load ?? 0);
  }

  /** Both sliders have one track, and either may be the upper end. */
  #ends() {
    return [Number($("delay-min").value), Number($("delay-max").value)].sort((a, b) => a - b);
  }

  #on(id, send) {
    $(id).addEventListener("input", () => {
      this.#touched = performance.now();
      const [min, max] = this.#ends();
      if (id === "load") this.#sayLoad(RATES[$("load").value]);
      else $("delay-says").textContent = `${delayOf({ min, max })}.`;
      clearTimeout(this.sending);
      this.sending = setTimeout(send, SEND_MS);
    });
  }

  #sayLoad(rate) {
    $("load-says").textContent = rate === 0 ? "no writes." : `${rate.toLocaleString("en")} ${rate === 1 ? "write" : "writes"} a second.`;
  }
}

const hasTail = ({ law }) => law === "exponential" || law === "lognormal";

/** From the nearest follower to the farthest. */
function spanOf(laws) {
  const least = laws.map(({ law, min, max }) => (law === "fixed" ? max : min));
  return { law: laws.find(hasTail)?.law, min: Math.min(...least), max: Math.max(...laws.map((law) => law.max)) };
}

/** The delays of one law, in words. */
function delayOf({ law, min, max }) {
  if (max === 0) return "no extra time";
  if (law === "fixed" || min === max) return `always ${max} ms`;
  return hasTail({ law }) ? `${min} ms or more (${law})` : `${min} to ${max} ms`;
}
