// @ts-check
// The chosen key with its whole name and value, compared with a node that differs. Without a value: how to write one.

import { orderKey } from "./directions.js";
import { showText } from "./escapes.js";
import { keyNodes, keyText, segmentOf } from "./keys.js";
import { Pager } from "./pager.js";
import { commands } from "./requests.js";
import { byId, counted, setText, ttlInUnits, ttlText, typeText } from "./texts.js";
import { token, withToken } from "./token.js";

/** @import { Card } from "./replicas.js" */
/** @import { Key, Status } from "./reports.js" */

const LASTING_MS = 1000; // a node that differs for less is only waiting for a write that is on its way

/** @param {string} text */
function showHeading(text) {
  showText(byId("value-key"), text, keyNodes);
  orderKey(byId("value-key"));
}

export class Value {
  #compare = /** @type {HTMLSelectElement} */ (byId("compare"));
  #value = new Pager(byId("value-pages"), { groups: false, onKey: (key) => showHeading(keyText(key)) });
  #groups = new Pager(byId("group-pages"), { groups: true });
  /** @type {Map<string, number>} since when each node differs */
  #since = new Map();
  /** @type {string | null} the node that the user has chosen to compare with; empty for none */
  #chosen = null;
  /** @type {Key | null} */
  #key = null;

  constructor() {
    this.#compare.addEventListener("change", () => {
      this.#chosen = this.#compare.value;
    });
    byId("write-copy").addEventListener("click", () => copyCommand());
  }

  stop() {
    this.#value.stop();
    this.#groups.stop();
  }

  /**
   * @param {Key} key
   * @param {Card[]} cards
   * @param {Status | null} status
   * @param {{ isDashboard: boolean, mayWrite: boolean }} page whether it is the dashboard's, and its token allows writes
   */
  show(key, cards, status, { isDashboard, mayWrite }) {
    const newest = cards.find((card) => card.isNewest);
    if (key !== this.#key) [this.#key, this.#since, this.#chosen] = [key, new Map(), null];
    const other = this.#offer(cards.filter((card) => card.differs && card.item && !card.isNewest));
    const holders = [newest, other].flatMap((card) => (card?.item ? [{ ...card, item: card.item }] : []));
    const [first] = holders;
    const sides = holders.filter(({ item }) => item.type === first?.item.type);
    // Values of two types cannot stand side by side, so that of the other node is shown only on request.
    if (this.#chosen && other?.item && other.item.type !== first?.item.type) sides[0] = { ...other, item: other.item };
    const sources = sides.map(({ member, name, item }) => ({ node: member.name, name, version: item.version }));
    const type = sides[0]?.item.type ?? "";
    this.#value.follow(key, type, sources);
    if (byId("value-pages").hidden) showHeading(newest ? keyText(key.key) : "No key to show");
    this.#groups.follow(key, type, sides.some(({ item }) => item.groups) ? sources : []);
    setText(byId("value-facts"), sides[0] ? factsOf(sides[0]) : newest ? "It has no value." : "");
    showCommand(newest && !first && status && mayWrite ? commandFor(key, status, isDashboard) : "");
  }

  /**
   * Offer the nodes that have had another value for a while, and return the one to compare with.
   * @param {Card[]} differing
   */
  #offer(differing) {
    const now = performance.now();
    this.#since = new Map(differing.map(({ member }) => [member.name, this.#since.get(member.name) ?? now]));
    const lasting = differing.filter(({ member }) => now - (this.#since.get(member.name) ?? now) >= LASTING_MS);
    const options = [new Option("no node", ""), ...lasting.map(({ member, name }) => new Option(name, member.name))];
    if (this.#compare.textContent !== options.map(({ text }) => text).join(""))
      this.#compare.replaceChildren(...options);
    const chosen = lasting.find(({ member }) => member.name === this.#chosen);
    const other = this.#chosen === "" ? undefined : (chosen ?? lasting[0]);
    if (this.#compare.value !== (other?.member.name ?? "")) this.#compare.value = other?.member.name ?? "";
    byId("compare-label").hidden = !lasting.length;
    return other;
  }
}

/** @param {Card & { item: import("./reports.js").Preview }} card */
function factsOf({ item, name, isNewest }) {
  const facts = [typeText(item), counted(item.size_bytes, "byte"), `version ${item.version}`];
  const inUnits = ttlInUnits(item.ttl_ms ?? 0);
  if (item.ttl_ms !== null) facts.push(`expires in ${ttlText(item.ttl_ms)}${inUnits && ` (${inUnits})`}`);
  return `${isNewest ? "On" : "Not the newest value. On"} ${name}: ${facts.join(", ")}`;
}

/**
 * The command that writes a key; empty if HTTP cannot name that key.
 * @param {Key} key
 * @param {Status} status
 * @param {boolean} isDashboard
 */
function commandFor({ db, key }, { members, node, leader }, isDashboard) {
  const segment = segmentOf(key);
  if (!segment) return "";
  const path = `/kv/${segment}${db ? `?db=${db}` : ""}`;
  // A follower takes no writes, and the dashboard none without its token.
  const takesWrites = isDashboard ? token : node === leader;
  const leaderUrl = members.find(({ name }) => name === leader)?.url;
  const there = takesWrites || !leaderUrl ? location.origin : leaderUrl;
  return commands({ method: "PUT", path, body: { value: "blue" } }, there).curl;
}

/** @param {string} command */
function showCommand(command) {
  byId("write").hidden = !command;
  if (byId("write-command").textContent !== command) setText(byId("write-copy"), "Copy");
  setText(byId("write-command"), command);
  byId("write-token").hidden = !token;
}

/** The copy has the page's token, which the screen never shows. Without a clipboard, the command is selected. */
async function copyCommand() {
  const command = byId("write-command");
  try {
    await navigator.clipboard.writeText(withToken(command.textContent));
    setText(byId("write-copy"), "Copied");
  } catch {
    getSelection()?.selectAllChildren(command);
  }
}
