// Shows one moment: draws the canvases, and says in words what a client, the leader and all clients were told.

import { drawLinks, drawPicture } from "./copies.js";
import { rows } from "./history.js";
import { Sheet, ms, readInk } from "./ink.js";
import { CELLS, has, packed } from "./pictures.js";
import { drawRace } from "./race.js";
import { drawTimeline } from "./timeline.js";
import { TROUBLES, grouped, spoken } from "./words.js";

const $ = (id) => document.getElementById(id);
const REDRAW_MS = 90; // pictures and timeline change with ticks, all else with frames
const TELL_MS = 150;
const DESCRIBE_MS = 1000;
const WAITED_LONG_MS = 2500;

export class View {
  #drawn = -Infinity;
  #told = -Infinity;
  #described = -Infinity;

  constructor(app) {
    this.app = app;
    readInk();
    this.sheets = {};
    for (const name of ["race", "links", "timeline", "leader-picture"]) this.sheets[name] = this.sheet($(name));
  }

  sheet(canvas) {
    return new Sheet(canvas, () => this.scene && this.draw(performance.now(), true));
  }

  /** Called with each frame; `all` draws also what has been drawn just now. */
  draw(wall, all = !this.app.moment.live) {
    const { app } = this;
    if (app.data.isOpen) return;
    const scene = (this.scene = this.#look(wall));
    drawRace(this.sheets.race, scene);
    drawLinks(this.sheets.links, scene);
    if (all || wall - this.#drawn > REDRAW_MS) {
      this.#drawn = wall;
      drawTimeline(this.sheets.timeline, { history: app.history, now: scene.now, axis: app.latencies.axis });
      const { tick, shades, pending } = scene;
      const pale = tick.isStale;
      drawPicture(this.sheets["leader-picture"], tick.leads, tick, { leads: true, pending, cursor: app.painting.cursor, pale });
      scene.followers.forEach((node, i) => {
        drawPicture(app.nodes.rows[i].sheet, shades[i], tick, { pale: pale || node.state === "down" });
      });
    }
    if (wall - this.#told < TELL_MS) return;
    this.#told = wall;
    this.#tell(scene);
    app.nodes.show(scene);
    app.rules.show(scene.tick);
    app.guide.look(scene.tick);
  }

  /** All that is to be seen at this moment. */
  #look(wall) {
    const { moment, history, latencies, guide, nodes } = this.app;
    const { tau, now } = moment;
    const followers = rows(moment.tick);
    const trouble = TROUBLES[moment.tick.trouble];
    const refused = trouble && moment.tick.load > 0 && tau > WAITED_LONG_MS;
    const write = moment.write && moment.write.t <= now + 1 && !refused ? moment.write : null;
    const tick = history.with(moment.tick, write);
    // The followed write moves exactly, all else by ticks: at the moment of its answer it is saved.
    const saved = write?.outcome === "committed" && tau >= write.took && write.t > tick.t - 1500 ? write.cell : -1;
    return {
      tick, tau, now, wall, followers, trouble, write, latencies, refused,
      row: nodes.rows[0].item.getBoundingClientRect().height,
      heading: $("pile-heading").offsetHeight,
      pending: packed((cell) => cell !== saved && has(tick.pending, cell)),
      shades: followers.map((node) => history.shades(tick, node.name, write, tau)),
      recent: history.between(Math.max(tick.since, now - 20000), now).slice(-60),
      flying: history.between(now - 1100, now).slice(-40),
      ledBy: write && history.at(write.t).leader,
      died: write ? history.died(write) : Infinity,
      sinceAnswer: wall - (moment.answeredAt ?? wall),
      still: moment.still(), paused: !moment.live,
      ...guide.flag(wall),
    };
  }

  #tell({ tick, write, tau, trouble, refused, latencies }) {
    const { moment, history } = this.app;
    const k = write?.k ?? tick.config.write_quorum;
    const arrived = write ? Object.values(write.acked).filter((t) => t <= tau).length : 0;
    const slots = [...$("slots").children];
    slots.slice(0, -1).forEach((slot, i) => (slot.className = `${i < k ? "" : "spare"} ${i < arrived ? "full" : ""}`));
    slots.at(-1).textContent = `${Math.min(arrived, k)} of ${k}`;
    const says = refused ? "refused: nothing written" : write ? toldOf(write, tau) : "";
    $("client-says").textContent = says;
    $("client-says").classList.toggle("bad", Boolean(refused) || says.startsWith("cannot"));
    const count = latencies.total >= 2 ? `${grouped(latencies.total)} ` : "";
    $("all-title").textContent = `All ${count}writes: how long did clients wait?`;
    const earlier = history.at(tick.t - 2000);
    const rate = (tick.tally.acknowledged - earlier.tally.acknowledged) / Math.max(0.1, (tick.t - earlier.t) / 1000);
    $("rate").textContent = rate >= 1 ? `saved, ${grouped(rate)} a second` : "saved";
    const answered = write?.outcome === "committed" ? write.t + write.took : Infinity;
    const tally = { ...tick.tally, acknowledged: tick.tally.acknowledged + (tick.t < answered && answered <= moment.now) };
    for (const name of ["acknowledged", "refused", "unknown", "lost"]) $(name).textContent = grouped(tally[name]);
    const { unknown_saved: found = 0, lost } = tick.tally;
    $("unknown-says").textContent = found ? `unknown, ${grouped(found)} were saved` : "unknown";
    $("lost").parentElement.classList.toggle("some", lost > 0);
    const ago = (history.last.t - moment.now) / 1000;
    $("pause").textContent = moment.live ? "Pause" : "Go live";
    const speed = moment.slow > 1 ? `live, one write slowed ${moment.slow} times` : "live, at true speed";
    $("when-says").textContent = !moment.live ? `${ago.toFixed(1)} s ago, standing still` : tick.trouble === "no_events" ? "out of date" : speed;
    $("story").className = tick.trouble === "no_events" ? "stale" : "";
    if (performance.now() - this.#described > DESCRIBE_MS) this.#describe(write, ago, trouble);
  }

  /** What the canvases show, for those who do not see them. Nothing is announced by itself but the guide. */
  #describe(write, ago, trouble) {
    this.#described = performance.now();
    const { latencies, nodes, moment } = this.app;
    const label = (place, text) => place.setAttribute("aria-label", text);
    const order = write ? Object.entries(write.acked).sort(([, a], [, b]) => a - b) : [];
    const one = order.map(([name, t]) => `${spoken(name)} after ${ms(t)} ms`).join(", ");
    const theory = latencies.simulated ? `; theory says ${ms(latencies.median)}` : "";
    const all = `Of ${grouped(latencies.total)} writes, half waited at most ${ms(latencies.quantile(0.5))} ms${theory}.`;
    const parts = [one && `One write arrived at ${one}.`, latencies.total >= 20 && all, trouble && `Nothing can be saved: ${trouble}.`];
    label($("race"), parts.filter(Boolean).join(" ") || "No writes yet.");
    label($("leader-picture"), `What the leader holds: ${CELLS} keys, ${$("leader-state").textContent}. Arrow keys choose one, Enter writes it.`);
    for (const row of nodes.rows) label(row.picture, `What ${row.name.textContent} holds: ${row.state.textContent}`);
    $("timeline").setAttribute("aria-valuenow", -Math.round(ago));
    $("timeline").setAttribute("aria-valuetext", moment.live ? "live" : `${Math.round(ago)} seconds ago`);
  }
}

/** What the client of a write knows after so long. */
function toldOf({ took, outcome }, tau) {
  if (took === null || tau < took) return `waits, ${ms(tau)} ms`;
  return outcome === "unknown" ? "cannot know if it was saved" : `\u201csaved\u201d after ${ms(took)} ms`;
}
