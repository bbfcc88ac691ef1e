// @ts-check
// The keys of one database with a prefix, a page at a time. Choosing one compares its replicas.

import { showText, spelled } from "./escapes.js";
import { keyButton, keyOf, prefixOf } from "./keys.js";
import { Poll, read } from "./reports.js";
import { element } from "./rich.js";
import { byId, counted, Rows, setText, ttlInUnits, ttlText, typeText, valueText } from "./texts.js";
import { grouped } from "./words.js";

/** @import { Key, Keyspace, Preview, PreviewPage } from "./reports.js" */

const PAGE_KEYS = 50;
const PAUSE_MS = 500;
const CANVAS = "canvas/";

/** @param {string} prefix typed text with which no key begins */
function hintFor(prefix) {
  if (prefix.includes("\\x"))
    return " \\xNN is a byte, with two hexadecimal digits. For that text itself, type \\\\xNN.";
  return /[*?]/.test(prefix) ? " Patterns do not work here: type only the beginning, without * or ?." : "";
}

export class Listing {
  #database = /** @type {HTMLSelectElement} */ (byId("database"));
  #prefix = /** @type {HTMLInputElement} */ (byId("prefix"));
  #previous = /** @type {HTMLButtonElement} */ (byId("page-previous"));
  #next = /** @type {HTMLButtonElement} */ (byId("page-next"));
  /** @type {string[]} the key after which each page but the first begins, up to the one that is shown */
  #afters = [];
  /** @type {PreviewPage | null} */
  #page = null;
  #canvasKeys = 0;
  #isDatabaseChosen = false;

  /**
   * @param {import("./replicas.js").Replicas} replicas
   * @param {() => void} onChoice called when the user has chosen a database or a prefix
   */
  constructor(replicas, onChoice) {
    this.replicas = replicas;
    /** @type {Poll<PreviewPage>} */
    this.poll = new Poll(
      () => read(this.#target()),
      PAUSE_MS,
      (page) => this.#show(page),
      () => replicas.stamp(this.#page?.items.some((item) => item.ttl_ms !== null)),
    );
    /** @type {Rows<Preview>} */
    this.rows = new Rows(
      byId("key-rows"),
      (item) => item.key,
      (item) => this.#row(item.key),
    );
    const choose = () => {
      this.#turn([]);
      onChoice();
    };
    this.#prefix.addEventListener("input", choose);
    this.#database.addEventListener("change", () => {
      this.#isDatabaseChosen = true;
      choose();
    });
    this.#previous.addEventListener("click", () => this.#turn(this.#afters.slice(0, -1)));
    this.#next.addEventListener("click", () => {
      const next = this.#page?.next;
      if (typeof next === "string") this.#turn([...this.#afters, next]);
    });
    byId("filter").addEventListener("submit", (event) => event.preventDefault());
    byId("watch").addEventListener("click", () => {
      if (this.#prefix.value) this.#watch(keyOf(this.#prefix.value));
      else this.#prefix.focus();
    });
    byId("canvas-keys").addEventListener("click", () => {
      this.#prefix.value = CANVAS;
      this.#prefix.focus();
      choose();
    });
  }

  /** The database and the prefix. The database is null while it is the first, and the user has not chosen it. */
  get choice() {
    return { db: this.#isDatabaseChosen || this.#db ? this.#db : null, prefix: this.#prefix.value };
  }

  set choice({ db, prefix }) {
    this.#isDatabaseChosen = db !== null;
    this.#option(db ?? 0).selected = true;
    this.#prefix.value = prefix;
    this.#afters = [];
  }

  /** @param {number} db */
  #option(db) {
    const { options } = this.#database;
    while (options.length <= db) options.add(new Option(String(options.length), String(options.length)));
    return /** @type {HTMLOptionElement} */ (options[db]);
  }

  get #db() {
    return Number(this.#database.value);
  }

  /** The stories' keys would fill the first pages, so they are listed only when their prefix is given. */
  get #foldsCanvas() {
    return this.#db === 0 && !this.#prefix.value.startsWith(CANVAS);
  }

  /**
   * Offer the databases that have keys. Until one is chosen, the first with keys of the user is shown.
   * @param {Keyspace} keyspace
   */
  showDatabases({ keys, canvas_keys }) {
    const before = this.#target();
    this.#canvasKeys = canvas_keys;
    keys.forEach((count, db) => {
      const option = this.#option(db);
      setText(option, `${db} (${counted(count, "key")})`);
      option.hidden = !count && db > 0 && db !== this.#db;
    });
    const own = keys.map((count, db) => count - (db ? 0 : canvas_keys));
    const first = own.findIndex((count) => count > 0);
    if (!this.#isDatabaseChosen && !own[this.#db] && first >= 0) this.#database.value = String(first);
    if (this.#target() !== before) this.#turn([]);
  }

  #target() {
    const prefix = prefixOf(this.#prefix.value);
    const query = new URLSearchParams({ db: String(this.#db), prefix, limit: String(PAGE_KEYS) });
    const after = this.#afters.at(-1);
    if (after !== undefined) query.set("after", after);
    if (this.#foldsCanvas) query.set("canvas", "0");
    return `previews?${query}`;
  }

  /** @param {string[]} afters */
  #turn(afters) {
    this.#afters = afters;
    this.#page = null;
    byId("key-table").scrollTop = 0;
    this.poll.start();
  }

  /** @param {string} key */
  #watch(key) {
    this.replicas.watch({ db: this.#db, key });
  }

  /** Mark the row of the key that is compared. */
  markKey() {
    if (this.#page) this.rows.show(this.#page.items);
  }

  /** @param {PreviewPage | null} page */
  #show(page) {
    const isBeyondEnd = page && !page.items.length && page.next === null && this.#afters.length;
    if (isBeyondEnd) return this.#turn(this.#afters.slice(0, -1));
    this.#page = page;
    const items = page?.items ?? [];
    const prefix = this.#prefix.value;
    this.replicas.suggest(items.map(({ key }) => ({ db: this.#db, key })));
    this.rows.show(items);
    this.#previous.disabled = !this.#afters.length;
    this.#next.disabled = typeof page?.next !== "string";
    setText(byId("page-number"), `page ${this.#afters.length + 1}`);
    const none = prefix ? `No key begins with that.${hintFor(prefix)}` : "No keys here.";
    setText(byId("key-note"), this.poll.problem || (items.length ? "" : none));
    byId("canvas-keys").hidden = !(page && this.#canvasKeys && this.#foldsCanvas && CANVAS.startsWith(prefix));
    setText(byId("canvas-keys"), `Show the ${counted(this.#canvasKeys, "key")} of the stories, in ${CANVAS}`);
  }

  /** @param {string} key */
  #row(key) {
    const button = keyButton(key);
    const value = element("bdi");
    const cells = ["type", "size", "ttl", "version"].map((className) => element("td", { className }));
    const name = element("th", { scope: "row" }, button);
    const root = element("tr", {}, name, element("td", { className: "value" }, value), ...cells);
    button.addEventListener("click", () => this.#watch(key));
    /** @param {Preview} item */
    const show = (item) => {
      const ttl = item.ttl_ms === null ? "" : ttlText(item.ttl_ms);
      const version = item.committed === false ? "pending" : `${item.version}`;
      const texts = [typeText(item), `${grouped(item.size_bytes)} B`, ttl, version];
      for (const [place, text] of texts.entries()) setText(cells[place], text);
      cells[2].title = ttlInUnits(item.ttl_ms ?? 0);
      showText(value, valueText(item));
      value.title = spelled(valueText(item));
      button.ariaPressed = String(this.replicas.key.db === this.#db && this.replicas.key.key === key);
    };
    return { root, show };
  }
}
