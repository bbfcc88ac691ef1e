// The leader and its followers in words, with what one can do to them.

import { oldKeys, seated } from "./history.js";
import { CELLS, has } from "./pictures.js";
import { element } from "./rich.js";
import { follower, spoken, stateOf } from "./words.js";

const $ = (id) => document.getElementById(id);
const ACTS = { up: ["kill", "pause", "cut"], paused: ["kill", "resume"], cut: ["kill", "heal"], down: ["start"], starting: [], quarantined: ["renew"], unreachable: ["kill"], unknown: [] };
const MENDS = ["start", "resume", "heal", "renew", "promote"];
const CALLED = { promote: "force to lead", renew: "copy anew" };
const SIGNALS = { kill: "SIGKILL", pause: "SIGSTOP", resume: "SIGCONT" };

export class Nodes {
  constructor(app) {
    this.app = app;
    this.rows = [];
  }

  /** Build a row for each follower. */
  members(count) {
    if (this.rows.length === count) return;
    document.documentElement.style.setProperty("--n", count);
    this.rows = Array.from({ length: count }, () => this.#row());
    $("followers").replaceChildren(...this.rows.map((row) => row.item));
    $("slots").replaceChildren(...this.rows.map(() => element("i")), element("span"));
  }

  #row() {
    const picture = element("canvas", { className: "picture" });
    picture.setAttribute("role", "img");
    const name = element("h2");
    const state = element("span", { className: "state" });
    const acts = element("div", { className: "node-acts" });
    const what = element("div", { className: "what" }, element("div", { className: "who" }, name, state), acts);
    return { item: element("li", {}, picture, what), picture, sheet: this.app.view.sheet(picture), name, state, acts };
  }

  show({ tick, followers, shades, pending }) {
    const leader = seated(tick);
    const leads = leader.name === tick.leader;
    const acts = (node) => (node.state === "up" && tick.trouble === "no_leader" ? ["promote", "kill"] : ACTS[node.state]);
    const name = (node) => (tick.trouble === "no_events" && !tick.leader ? spoken(node.name) : follower(node.name));
    $("leader-name").textContent = !leads ? name(leader) : leader.name === "leader" ? "leader" : `${spoken(leader.name)} leads`;
    const open = Array.from({ length: CELLS }, (_, cell) => cell).filter((cell) => has(pending, cell)).length;
    $("leader-state").textContent = leader.state !== "up" || tick.isStale ? stateOf(leader, null) : open ? `${open} not saved yet` : "all saved";
    $("leader-card").className = leader.state;
    this.#offer($("leader-acts"), leader, leads && leader.state === "up" ? ["kill", "pause"] : acts(leader));
    followers.forEach((node, i) => {
      const row = this.rows[i];
      const old = oldKeys(tick, shades[i]);
      row.item.className = `${node.state} ${old ? "behind" : ""}`;
      row.name.textContent = name(node);
      row.state.textContent = stateOf(node, old);
      this.#offer(row.acts, node, acts(node));
    });
  }

  /** Buttons for these acts, as far as this page may do them. */
  #offer(place, node, acts) {
    const allowed = acts.filter((act) => this.app.allowed.includes(act === "promote" ? "promote" : "processes"));
    const key = `${node.name} ${node.pid} ${allowed}`;
    if (place.dataset.key === key) return; // a button that is made anew loses the focus
    place.dataset.key = key;
    place.replaceChildren(...allowed.map((act) => {
      const called = CALLED[act] ?? act;
      const button = element("button", { type: "button", className: MENDS.includes(act) ? "bring" : "" }, called);
      if (SIGNALS[act]) button.title = `${SIGNALS[act]} to process ${node.pid}`;
      button.setAttribute("aria-label", `${called} ${spoken(node.name)}`);
      button.addEventListener("click", () => this.app.control("processes", "POST", `/nodes/${node.name}/${act}`, act === "promote" ? { accept_loss: true } : undefined));
      return button;
    }));
  }
}
