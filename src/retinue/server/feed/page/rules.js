// The rules of the cluster as sentences with knobs. Each change is a request, and what the page shows comes back from
// the cluster: a change made with curl moves the same sliders.

import { rows } from "./history.js";
import { element } from "./rich.js";
import { lawOf } from "./theory.js";
import { grouped } from "./words.js";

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
    const why = showsOwn ? "The page only shows your cluster. Change it with retinue config." : "The story sets the rules. In Free play, you do.";
    Object.assign($("why-disabled"), { textContent: why, hidden: can.includes("config") });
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
    if (performance.now() - this.#touched > HELD_MS) {
      const { min, max } = this.#delays(tick);
      for (const id of ["delay-min", "delay-max"]) $(id).max = Math.max(1000, max);
      $("delay-min").value = min;
      $("delay-max").value = max;
      $("load").value = RATES.findIndex((rate) => rate >= (load ?? 0));
      $("quorum").querySelectorAll("input").forEach((input, i) => (input.checked = i + 1 === config.write_quorum));
    }
    this.#say();
  }

  /** From the nearest follower to the farthest, where each has delays of its own. */
  #delays(tick) {
    const { config } = tick;
    const laws = rows(tick).filter((node) => node.name in config.links).map((node) => lawOf(config, node.name));
    if (!laws.length || laws.length < rows(tick).length) return lawOf(config, "");
    return { min: Math.min(...laws.map((law) => law.min)), max: Math.max(...laws.map((law) => law.max)) };
  }

  /** Both sliders have one track, and either may be the upper end. */
  #ends() {
    return [Number($("delay-min").value), Number($("delay-max").value)].sort((a, b) => a - b);
  }

  #on(id, send) {
    $(id).addEventListener("input", () => {
      this.#touched = performance.now();
      this.#say();
      clearTimeout(this.sending);
      this.sending = setTimeout(send, SEND_MS);
    });
  }

  #say() {
    const [min, max] = this.#ends();
    $("delay-says").textContent = max === 0 ? "no extra time." : min === max ? `always ${min} ms.` : `${min} to ${max} ms.`;
    const rate = RATES[$("load").value] ?? 0;
    $("load-says").textContent = rate === 0 ? "no writes." : `${grouped(rate)} ${rate === 1 ? "write" : "writes"} a second.`;
  }
}
