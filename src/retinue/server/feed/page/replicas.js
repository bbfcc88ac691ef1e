// @ts-check
// One key on every node, side by side: a card for each member, with its address, role and lag.
// The dashboard decides which copy is newest (dashboard/newest.py). A node's own page has only that node's report.

import { orderKey } from "./directions.js";
import { showText, spelled } from "./escapes.js";
import { shortKey } from "./keys.js";
import { Poll, read } from "./reports.js";
import { element, plain, rich, write } from "./rich.js";
import { byId, counted, Rows, setText, typeText, valueText } from "./texts.js";
import { STATES, spoken } from "./words.js";

/** @import { Key, Member, NoReport, Preview, Report, Status } from "./reports.js" */

/**
 * @typedef {object} Copy What the page knows of the key on one node.
 * @property {Preview | null | undefined} item undefined if the page cannot know it
 * @property {boolean} differs whether it is not the newest
 * @property {string} note
 *
 * @typedef {object} NodeFacts
 * @property {Member} member
 * @property {string} name
 * @property {boolean} isLeader
 * @property {boolean} isNewest
 * @property {string} lag
 * @property {string} fault what is wrong with the node; empty if nothing is
 *
 * @typedef {Copy & NodeFacts} Card
 */

const PAUSE_MS = 250;
const TICK_MS = 1000;
const SLOW_TICK_MS = 5000;
const FIRST_KEY = { db: 0, key: "color" }; // that of the README, so that its first write is seen to arrive
const SHORT_TEXT = 24;

export class Replicas {
  /** @type {Key} */
  key = FIRST_KEY;
  /** @type {Status | null} */
  status = null;
  #isChosen = false;
  /** @type {Report | undefined} */
  #newest;
  /** @type {number | null} the first version at which the key was seen to have no value, if it has none */
  #absentSince = null;

  /**
   * @param {(reports: Report[], cards: Card[]) => void} onReports
   * @param {() => void} onChoice called when the user has chosen a key
   */
  constructor(onReports, onChoice) {
    this.onChoice = onChoice;
    /** @type {Poll<{ nodes: (Report | NoReport)[] }>} */
    this.poll = new Poll(
      () => read(`replicas?${new URLSearchParams({ db: String(this.key.db), key: this.key.key })}`),
      PAUSE_MS,
      (body) => onReports(answered(body?.nodes ?? []), this.#show(body?.nodes ?? [])),
    );
    /** @type {Rows<Card>} */
    this.cards = new Rows(byId("replicas"), (card) => card.member.name, makeCard);
  }

  /** @returns {Key | null} null until the user chooses a key */
  get chosenKey() {
    return this.#isChosen ? this.key : null;
  }

  set chosenKey(key) {
    [this.key, this.#isChosen, this.#absentSince] = [key ?? FIRST_KEY, key !== null, null];
  }

  /** Whether the token with which the page reads the nodes allows writes. */
  get mayWrite() {
    return this.#newest?.may_write ?? true;
  }

  /**
   * A text that changes whenever the newest data may have changed, so that nothing is read again in vain.
   * @param {boolean} [followsClock] whether it must also change each second
   */
  stamp(followsClock) {
    const { node, trusted, last_version } = this.#newest ?? {};
    return `${node} ${trusted} ${last_version} ${Math.floor(performance.now() / (followsClock ? TICK_MS : SLOW_TICK_MS))}`;
  }

  /** @param {Key} key */
  watch(key) {
    this.chosenKey = key;
    this.poll.start();
    this.onChoice();
    byId("value").scrollIntoView({ block: "nearest" }); // on a phone, it is far above the list
  }

  /**
   * Until the user chooses a key, one of those that are listed is compared.
   * @param {Key[]} keys
   */
  suggest(keys) {
    const [first] = keys;
    if (this.#isChosen || !first || keys.some(({ db, key }) => db === this.key.db && key === this.key.key)) return;
    [this.key, this.#absentSince] = [first, null];
    this.poll.start();
  }

  /** @param {(Report | NoReport)[]} reports */
  #show(reports) {
    const { status } = this;
    const newest = answered(reports).find((report) => report.is_newest ?? true);
    this.#newest = newest;
    this.#absentSince = newest?.item === null && newest.committed ? (this.#absentSince ?? newest.trusted) : null;
    const doubt = newest ? doubtAbout(newest, answered(reports)) : "";
    const cards = (status?.members ?? []).map((member) => {
      const report = reports.find(({ node }) => node === member.name);
      const copy = report ? reportedCopy(report, newest, doubt) : inferredCopy(member, newest, this.#absentSince);
      return { ...factsOf(member, /** @type {Status} */ (status), report, newest, copy), ...copy };
    });
    this.cards.show(cards);
    setText(byId("key-source"), doubt === "may be old" ? "This list may lack the newest writes." : "");
    const sentence = this.poll.problem ? rich`${this.poll.problem}` : this.#sentence(cards, reports, doubt);
    if (byId("data-text").textContent !== plain(sentence)) write(byId("data-text"), sentence);
    for (const quoted of byId("data-text").querySelectorAll("b")) {
      quoted.dir ||= "auto";
      orderKey(quoted);
    }
    return cards;
  }

  /**
   * @param {Card[]} cards
   * @param {(Report | NoReport)[]} reports
   * @param {string} doubt
   */
  #sentence(cards, reports, doubt) {
    const newest = this.#newest;
    if (!newest) return rich`No node reports its data.`;
    if (!cards.length) return rich`Reading the cluster.`;
    if (newest.standing === "diverged") return rich`Only nodes with another history respond. Start the others.`;
    const { db, key } = this.key;
    const name = rich`*${shortKey(key)}*${db ? ` of database ${db}` : ""}`;
    const wasSaved = answered(reports).some(({ item, standing }) => item && standing === "old");
    if (!newest.item && !wasSaved && !doubt) {
      if (!this.mayWrite) return rich`${name} has no value. This page's token may only read.`;
      const hint = this.#isChosen ? "Write it" : "Write this key or any other";
      return rich`${name} has no value. _${hint}_, and see it arrive on each node.`;
    }
    const same = cards.filter((card) => card.item !== undefined && !card.differs).length;
    const isSure = cards.every((card) => card.item !== undefined || card.differs);
    const count = same === cards.length ? `all ${same}` : `${isSure ? "" : "at least "}${same} of ${cards.length}`;
    const isAlone = cards.length === 1 || (newest.role !== "leader" && !newest.state); // a follower's own page
    const where = isAlone ? "this node" : `${count} nodes`;
    const state = newest.item || wasSaved ? rich`is ${described(newest.item)}` : "has no value";
    // What the sentence quotes of a long value may be true of an older version too.
    const isPartial = newest.item && !isShort(newest.item) && cards.some((card) => card.differs);
    const link = isPartial ? ". Its newest version is" : "";
    return rich`${name} ${state}${link} on ${where}${doubt ? `, and that ${doubt}` : ""}.`;
  }
}

/** @param {Preview | null} item */
function described(item) {
  if (!item) return "deleted";
  if (isShort(item)) return rich`*${spelled(valueText(item))}*`;
  if (item.count !== null) return `a ${typeText({ ...item, groups: 0 })}`;
  return `${item.is_json ? "JSON" : "a string"} of ${counted(item.size_bytes, "byte")}`;
}

/** @param {Preview} item */
const isShort = (item) => item.count === null && spelled(valueText(item)).length <= SHORT_TEXT;

/** @param {(Report | NoReport)[]} reports */
const answered = (reports) => reports.filter((report) => report.problem === undefined);

/**
 * Why the newest copy may not be the cluster's value; empty if it is.
 * @param {Report} newest
 * @param {Report[]} reports
 */
function doubtAbout(newest, reports) {
  if (newest.role === "leader" && !newest.committed) return "is not saved yet";
  if (newest.may_be_old ?? newest.is_stale) return "may be old";
  if (!newest.state) return "";
  if (newest.standing === "never_saved") return "was never saved";
  return reports.some(({ standing, committed }) => standing === "current" && committed) ? "" : "may not be saved";
}

/**
 * @param {Report | NoReport} report
 * @param {Report | undefined} newest
 * @param {string} doubt
 * @returns {Copy}
 */
function reportedCopy(report, newest, doubt) {
  if (report.problem !== undefined) return { item: undefined, differs: false, note: report.problem };
  const { item, standing = "current" } = report;
  const difference = {
    current: "",
    old: item ? "old" : "not here yet",
    ahead: newest?.role === "leader" ? "" : "old", // a leader has it by now
    never_saved: item ? "never saved" : "deletion never saved",
    diverged: "another history",
  }[standing];
  const remark = difference || (report === newest ? doubt.replace(/^is /, "") : "");
  const note = [item ? `version ${item.version}` : "", remark].filter(Boolean).join(", ");
  return { item, differs: Boolean(difference), note };
}

/**
 * A node's own page cannot read the other nodes, but a leader knows what they have acknowledged.
 * @param {Member} member
 * @param {Report | undefined} own
 * @param {number | null} absentSince
 * @returns {Copy}
 */
function inferredCopy({ name }, own, absentSince) {
  if (own?.role !== "leader") return { item: undefined, differs: false, note: "not visible from this page" };
  const { item, holders, contiguous } = own;
  if (holders.includes(name) || (absentSince !== null && (contiguous?.[name] ?? -1) >= absentSince)) {
    return { item, differs: false, note: item ? `version ${item.version}, acknowledged` : "" };
  }
  if (absentSince !== null) return { item: undefined, differs: false, note: "too far behind to know" };
  return { item: undefined, differs: true, note: "not acknowledged" };
}

/**
 * @param {Member} member
 * @param {Status} status
 * @param {Report | NoReport | undefined} report
 * @param {Report | undefined} newest
 * @param {Copy} copy
 * @returns {NodeFacts}
 */
function factsOf(member, status, report, newest, copy) {
  // A node's own page has only that node's word.
  const isLeader = report?.leads ?? member.name === status.summary?.leader;
  const state = report?.state ?? status.followers.find(({ name }) => name === member.name)?.state ?? "";
  const fault = /** @type {Record<string, string>} */ (STATES)[state] ?? "";
  const claims = report?.problem === undefined && report?.role === "leader";
  const follows = claims ? "still claims to lead" : lagText(lagOf(member, status, newest, copy), fault);
  const lag = isLeader ? writesOf(member, status) : follows;
  const name = member.label || spoken(member.name);
  return { member, name, isLeader, isNewest: member.name === newest?.node, lag, fault };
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
 * How many versions a follower lacks; undefined if that is unknown. It is as recent as the rest of the card.
 * @param {Member} member
 * @param {Status} status
 * @param {Report | undefined} newest
 * @param {Copy} copy
 */
function lagOf({ name }, status, newest, { differs }) {
  const follower = status.followers.find((each) => each.name === name);
  if (follower?.lag_ms === null || !status.leader) return undefined;
  const acknowledged = newest?.contiguous?.[name];
  const polled = name === status.node ? status.lag.versions : follower?.lag_versions;
  const versions = newest && acknowledged !== undefined ? newest.last_version - acknowledged : polled;
  // The follower may have reported its replica just before it acknowledged the write that it lacked.
  return versions === undefined ? undefined : Math.max(versions, differs ? 1 : 0);
}

/**
 * @param {number | undefined} versions
 * @param {string} fault
 */
function lagText(versions, fault) {
  if (versions === undefined) return "lag unknown";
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
    root.className = [item ? "has" : "", card.differs ? "old" : "", fault ? "fault" : ""].join(" ");
    setText(name, card.name);
    crown.hidden = !card.isLeader;
    setText(role, fault);
    showText(value, item ? valueText(item) : item === null ? "no value" : "unknown");
    value.parentElement.dir = value.matches(":dir(rtl)") ? "rtl" : "ltr"; // for the side of the ellipsis
    value.parentElement.classList.toggle("long", value.textContent.length > 14);
    setText(note, card.note);
    setText(lag, card.lag);
    setText(address, member.url);
    for (const each of [name, value, note, address]) each.title = each.textContent;
  };
  return { root, show };
}
