// @ts-check
// One key on every node, side by side: a card for each member, with its address, role and lag.

import { Poll } from "./reports.js";
import { element, plain, rich, write } from "./rich.js";
import { byId, counted, keyText, Rows, setText, valueText } from "./texts.js";
import { grouped, spoken } from "./words.js";

/** @import { Key, Member, NoReport, Preview, Report, Status } from "./reports.js" */

/**
 * @typedef {object} Card
 * @property {Member} member
 * @property {boolean} isLeader
 * @property {string} lag
 * @property {string} fault what is wrong with the node; empty if nothing is
 * @property {Preview | null | undefined} item undefined if the page cannot know it
 * @property {boolean} isOld
 * @property {string} note
 */

const PAUSE_MS = 100;
const FIRST_KEY = { db: 0, key: "color" }; // that of the README, so that its first write is seen to arrive

/** @type {Record<string, string>} */
const FAULTS = { cut: "cut off", down: "down", paused: "hangs", starting: "starting", quarantined: "quarantined" };

export class Replicas {
  /** @type {Key} */
  key = FIRST_KEY;
  /** @type {Status | null} */
  status = null;
  #isChosen = false;

  /** @param {(reports: Report[]) => void} onReports */
  constructor(onReports) {
    /** @type {Poll<{ nodes: (Report | NoReport)[] }>} */
    this.poll = new Poll(
      () => `replicas?${new URLSearchParams({ db: String(this.key.db), key: this.key.key })}`,
      PAUSE_MS,
      (body) => {
        this.#show(body?.nodes ?? []);
        onReports(answered(body?.nodes ?? []));
      },
    );
    /** @type {Rows<Card>} */
    this.cards = new Rows(byId("replicas"), (card) => card.member.name, makeCard);
  }

  /** @param {Key} key */
  watch(key) {
    this.key = key;
    this.#isChosen = true;
    this.poll.start();
    byId("data").scrollIntoView({ block: "start" }); // on a phone, the cards are far above the list
  }

  /**
   * Until the user chooses a key, one of those that are listed is compared.
   * @param {Key[]} keys
   */
  suggest(keys) {
    const [first] = keys;
    if (this.#isChosen || !first || keys.some(({ db, key }) => db === this.key.db && key === this.key.key)) return;
    this.key = first;
    this.poll.start();
  }

  /** @param {(Report | NoReport)[]} reports */
  #show(reports) {
    const { status } = this;
    const newest = newestOf(answered(reports));
    const cards = status?.members.map((member) => cardOf(member, status, reports, newest)) ?? [];
    this.cards.show(cards);
    const sentence = this.poll.problem ? rich`${this.poll.problem}` : this.#sentence(cards, newest);
    if (byId("data-text").textContent !== plain(sentence)) write(byId("data-text"), sentence);
  }

  /**
   * @param {Card[]} cards
   * @param {Report | undefined} newest
   */
  #sentence(cards, newest) {
    if (!newest || !cards.length) return rich`No node reports its data.`;
    const { db, key } = this.key;
    const name = rich`*${keyText(key)}*${db ? ` of database ${db}` : ""}`;
    if (!newest.item && !cards.some((card) => card.item)) {
      const hint = this.#isChosen ? "Write it" : "Write this key or any other";
      return rich`${name} has no value. _${hint}_, and see it arrive on each node.`;
    }
    const same = cards.filter((card) => card.item !== undefined && !card.isOld).length;
    const where = same === cards.length ? `all ${same}` : `${same} of ${cards.length}`;
    const isAlone = cards.length === 1 || (newest.role !== "leader" && !newest.state); // a follower's own page
    return rich`${name} is ${described(newest.item)} on ${isAlone ? "this node" : `${where} nodes`}.`;
  }
}

/** @param {Preview | null} item */
function described(item) {
  if (!item) return "deleted";
  return item.count === null ? rich`*${valueText(item)}*` : `a ${item.type} of ${grouped(item.count)}`;
}

/** @param {(Report | NoReport)[]} reports */
const answered = (reports) => reports.filter((report) => report.problem === undefined);

/**
 * The report that the others are compared with: the leader's, or without one that with the newest value.
 * @param {Report[]} reports
 * @returns {Report | undefined}
 */
function newestOf(reports) {
  const leaders = reports.filter((report) => report.role === "leader").sort((a, b) => b.epoch - a.epoch);
  return leaders[0] ?? reports.toSorted((a, b) => (b.item?.version ?? 0) - (a.item?.version ?? 0))[0];
}

/**
 * The nodes respond at different times, so a follower may have a newer value than its leader has reported.
 * @param {Report} report
 * @param {Report} newest
 */
function isOld({ item, epoch }, newest) {
  if (!item || !newest.item) return item !== newest.item;
  if (item.version > newest.item.version) return epoch !== newest.epoch;
  return item.version < newest.item.version || item.value !== newest.item.value;
}

/**
 * @param {Member} member
 * @param {Status} status
 * @param {(Report | NoReport)[]} reports
 * @param {Report | undefined} newest
 * @returns {Card}
 */
function cardOf(member, status, reports, newest) {
  const report = reports.find(({ node }) => node === member.name);
  const isLeader = member.name === (newest?.role === "leader" ? newest.node : status.leader);
  const follower = status.followers.find(({ name }) => name === member.name);
  const seen = follower?.state === "unreachable" ? "unreachable" : FAULTS[follower?.state ?? ""];
  const fault = FAULTS[report?.state ?? ""] ?? seen ?? "";
  const leads = fault ? "was the leader" : writesOf(member, status);
  const lag = isLeader ? leads : lagOf(member, status, fault);
  const node = { member, isLeader, lag, fault };
  if (report?.problem !== undefined) return { ...node, item: undefined, isOld: false, note: report.problem };
  if (report && newest) {
    const old = isOld(report, newest);
    const version = report.item ? `version ${report.item.version}` : "";
    const remark = old ? (report.item ? "old" : "not here yet") : isLeader && !report.committed ? "not saved yet" : "";
    return { ...node, item: report.item, isOld: old, note: [version, remark].filter(Boolean).join(", ") };
  }
  // A node's own page cannot read the other nodes, but a leader knows what they have acknowledged.
  if (newest?.role !== "leader") return { ...node, item: undefined, isOld: false, note: "not visible from this page" };
  if (!newest.holders.includes(member.name)) return { ...node, item: undefined, isOld: true, note: "not acknowledged" };
  const note = newest.item ? `version ${newest.item.version}, acknowledged` : "";
  return { ...node, item: newest.item, isOld: false, note };
}

/**
 * @param {Member} leader
 * @param {Status} status
 */
function writesOf({ name }, { node, summary }) {
  if (name !== node || !summary || summary.takes_writes === null) return "writes unknown";
  return summary.takes_writes ? "takes the writes" : "refuses writes";
}

/**
 * @param {Member} member
 * @param {Status} status
 * @param {string} fault
 */
function lagOf({ name }, status, fault) {
  const follower = status.followers.find((each) => each.name === name);
  const versions = name === status.node ? status.lag.versions : follower?.lag_versions;
  if (versions === undefined || follower?.lag_ms === null || !status.leader) return "lag unknown";
  if (!versions) return fault ? "nothing missed yet" : "no lag";
  return `lag ${counted(versions, "version")}`; // `lag_ms` restarts with each acknowledgement, so it is not the age
}

function makeCard() {
  const name = element("h3");
  const crown = element("i", { className: "crown", role: "img", title: "leader" });
  const value = element("bdi");
  const [role, note, lag, address] = ["role", "note", "lag", "address"].map((className) => element("p", { className }));
  const held = element("div", { className: "held" }, element("p", { className: "value" }, value), note);
  const root = element("li", {}, element("div", { className: "who" }, crown, name, role), held, lag, address);
  /** @param {Card} card */
  const show = (card) => {
    const { member, item, fault } = card;
    root.className = [item ? "has" : "", card.isOld ? "old" : "", fault ? "fault" : ""].join(" ");
    setText(name, member.label || spoken(member.name));
    crown.hidden = !card.isLeader || Boolean(fault);
    setText(role, fault);
    setText(value, item ? valueText(item) : item === null ? "no value" : "unknown");
    value.parentElement.classList.toggle("long", value.textContent.length > 14);
    setText(note, card.note);
    setText(lag, card.lag);
    setText(address, member.url);
    for (const each of [name, value, note, address]) each.title = each.textContent;
  };
  return { root, show };
}
