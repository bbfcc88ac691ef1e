// What stories do to a cluster. Each waits until the cluster shows that it is done, and returns what it has seen.

import { oldKeys, rows } from "./history.js";
import { StoryStopped, sleep } from "./script.js";

const MENDS = { down: "start", paused: "resume", cut: "heal", quarantined: "renew" };
const FILLING = 50;
const LOST_MS = 3000;
const SEEN_MS = 300;

export const config = (body) => ["PATCH", "/config", body];
export const load = (writes_per_second) => ["PUT", "/load", { writes_per_second }];
export const node = (name, act, body) => ["POST", `/nodes/${name}/${act}`, body];

const isHome = (tick) => !tick.isStale && tick.leader === tick.nodes[0].name;
const isWhole = (tick) => isHome(tick) && tick.nodes.every((one) => one.counts || one.name === tick.leader);

/** Bring all nodes back, those with another past without their data. */
export async function mend(cluster) {
  const done = new Set(); // an older tick still shows what was mended just now
  const broken = (tick) => tick.nodes.filter((one) => one.state in MENDS && !done.has(one.name + one.state));
  do {
    await Promise.all(broken(cluster.tick).map((one) => {
      done.add(one.name + one.state);
      return cluster.send(...node(one.name, MENDS[one.state]));
    }));
    await cluster.expect((tick) => isWhole(tick) || broken(tick).length, "Not all six nodes were back");
  } while (broken(cluster.tick).length);
}

/** Let the picture appear, and then leave the brush to the reader. */
export async function fill(cluster) {
  await cluster.send(...load(FILLING));
  await sleep(3000);
  await cluster.send(...load(1));
}

export async function paintSome(cluster) {
  await Promise.all([35, 36, 37, 52, 53, 54].map((cell, i) => sleep(180 * i).then(() => cluster.toggle(cell))));
}

const isEven = (tick) => tick.load === 0 && rows(tick).every((one) => oldKeys(tick, tick.shown[one.name]) === 0);

/** Write once, and let the page stand still at the moment of the answer. Earlier writes arrive everywhere before, so that
 * only this one tells the followers apart. Returns the number of followers that lack it at that moment. */
export async function stopAtAnswer(cluster) {
  const { moment } = cluster;
  await sleep(SEEN_MS);
  await cluster.expect(isEven, "The followers did not catch up");
  let stands = false;
  moment.stopAtAnswer().then(() => (stands = true));
  await cluster.toggle(24);
  await cluster.expect(() => stands, "The page did not see the write");
  const { acked, took } = moment.write;
  return rows(cluster.tick).filter((one) => !(acked[one.name] <= took)).length;
}

/** Write, and as soon as the client was told "saved", kill the leader and the follower beside it. Returns the tick before. */
export async function burn(cluster) {
  await cluster.expect(isWhole, "Not all six nodes were there");
  const before = cluster.tick;
  await cluster.toggle(55);
  await Promise.all([before.leader, before.nodes[1].name].map((name) => cluster.send(...node(name, "kill"))));
  return before;
}

/** Let a follower lead at any price. True if that has cost a saved write. */
export async function force(cluster) {
  const { epoch, tally } = cluster.tick;
  await cluster.send(...node(rows(cluster.tick)[2].name, "promote", { accept_loss: true }));
  await cluster.expect((tick) => tick.epoch > epoch, "No follower took over");
  return cluster.until((tick) => tick.tally.lost > tally.lost, LOST_MS);
}

/** Why the nodes that are left elect no leader, in their own words. */
export async function whyNobodyLeads(cluster) {
  let reason;
  await cluster.expect(async () => (reason = (await cluster.send("GET", "/status")).no_leader), "No node reported a missing leader");
  return reason;
}

/** The node that leads after the fire, once there is one. `before` is a tick from before the fire. */
export async function nextLeader(cluster, before) {
  await cluster.expect((tick) => tick.epoch > before.epoch, "No leader was elected");
  if (await cluster.until((tick) => tick.tally.lost > before.tally.lost, SEEN_MS)) throw new StoryStopped("A saved write is lost.");
  return cluster.tick.seat;
}

/** Start the nodes that are dead. Returns the names of those that the cluster keeps out. */
export async function bringBack(cluster) {
  const dead = cluster.tick.nodes.filter((one) => one.state === "down").map((one) => one.name);
  await cluster.all(dead.map((name) => node(name, "start")));
  const back = (tick) => tick.nodes.filter((one) => dead.includes(one.name));
  await cluster.expect((tick) => back(tick).every((one) => one.counts || one.state === "quarantined" || one.name === tick.leader), "The two were not back");
  return back(cluster.tick).filter((one) => one.state === "quarantined").map((one) => one.name);
}

/** Kill one follower too many, and wait until writes are refused. */
export async function killThird(cluster) {
  const { refused } = cluster.tick.tally;
  await cluster.all(killing(cluster, 5));
  await cluster.expect((tick) => tick.tally.refused > refused, "No write was refused");
}

/** Kill these followers, counted from 1. */
export const killing = (cluster, ...places) => places.map((place) => node(rows(cluster.tick)[place - 1].name, "kill"));
