// What stories do to a cluster. Each waits until the cluster shows that it is done.

import { oldKeys, rows } from "./history.js";

const MENDS = { down: "start", paused: "resume", cut: "heal", quarantined: "renew" };
const WAIT_MS = 12000;
const FILLING = 50;
const LOST_MS = 3000;
const SEEN_MS = 300;
const EVEN_MS = 3000;

export const sleep = (ms) => new Promise((done) => setTimeout(done, ms));

export const config = (body) => ["PATCH", "/config", body];
export const load = (writes_per_second) => ["PUT", "/load", { writes_per_second }];
export const node = (name, act, body) => ["POST", `/nodes/${name}/${act}`, body];

/** Wait until the newest tick is as wanted; false if that takes too long. */
async function until(app, isWanted, ms = WAIT_MS) {
  for (const end = performance.now() + ms; performance.now() < end; await sleep(100)) {
    if (isWanted(app.history.last)) return true;
  }
  return false;
}

const isHome = (tick) => tick.leader === tick.nodes[0].name;
const isWhole = (tick) => isHome(tick) && tick.nodes.every((one) => one.counts || one.name === tick.leader);

/** Bring all nodes back, those with another past without their data. */
export async function mend(app) {
  if (!app.hello.can.includes("processes")) return;
  const done = new Set(); // an older tick still shows what was mended just now
  const broken = (tick) => tick.nodes.filter((one) => one.state in MENDS && !done.has(one.name + one.state));
  while (broken(app.history.last).length) {
    await Promise.all(broken(app.history.last).map((one) => {
      done.add(one.name + one.state);
      return app.send(...node(one.name, MENDS[one.state]));
    }));
    await until(app, (tick) => isWhole(tick) || broken(tick).length);
  }
}

/** Let the picture appear, and then leave the brush to the reader. */
export async function fill(app) {
  await app.send(...load(FILLING));
  await sleep(3000);
  if (app.history.last.load === FILLING) await app.send(...load(1));
}

export async function paintSome(app) {
  for (const cell of [35, 36, 37, 52, 53, 54]) {
    app.painting.toggle(cell);
    await sleep(180);
  }
}

const isEven = (tick) => tick.load === 0 && rows(tick).every((one) => oldKeys(tick, tick.shown[one.name]) === 0);

/** Write once, and let the page stand still at the moment of the answer. Earlier writes arrive everywhere before, so that
 * only this one tells the followers apart. False if no answer comes. */
export async function stopAtAnswer(app) {
  await sleep(SEEN_MS);
  await until(app, isEven, EVEN_MS);
  const stopped = app.moment.stopAtAnswer();
  app.painting.toggle(24);
  const stands = await Promise.race([stopped, sleep(WAIT_MS)]);
  app.moment.stopping = null;
  return Boolean(stands);
}

/** Write, and as soon as the client was told "saved", kill the leader and the follower beside it. */
export async function burn(app) {
  await sleep(SEEN_MS);
  await app.painting.toggle(55);
  const { leader, nodes, epoch } = app.history.last;
  await Promise.all([leader, nodes[1].name].map((name) => app.send(...node(name, "kill"))));
  return epoch;
}

/** Let a follower lead at any price. True if that has cost a saved write. */
export async function force(app) {
  const { lost } = app.history.last.tally;
  await app.send(...node(rows(app.history.last)[2].name, "promote", { accept_loss: true }));
  return until(app, (tick) => tick.tally.lost > lost, LOST_MS);
}

/** Why the nodes that are left elect no leader, in their own words. */
export async function whyNobodyLeads(app) {
  for (const end = performance.now() + WAIT_MS; performance.now() < end; await sleep(SEEN_MS)) {
    const { body } = await app.send("GET", "/status");
    if (body.no_leader) return body.no_leader;
  }
  return "";
}

/** The node that leads after the fire, once there is one. */
export async function nextLeader(app, epoch) {
  await until(app, (tick) => tick.epoch > epoch);
  return app.history.last.leader;
}

/** Start the nodes that are dead. True if the cluster keeps one of them out. */
export async function bringBack(app) {
  const dead = app.history.last.nodes.filter((one) => one.state === "down").map((one) => one.name);
  for (const name of dead) await app.send(...node(name, "start"));
  const back = (tick) => tick.nodes.filter((one) => dead.includes(one.name));
  await until(app, (tick) => back(tick).every((one) => one.counts || one.state === "quarantined" || one.name === tick.leader));
  return back(app.history.last).some((one) => one.state === "quarantined");
}

/** Kill these followers, counted from 1. */
export const killing = (app, ...places) => places.map((place) => node(rows(app.history.last)[place - 1].name, "kill"));
