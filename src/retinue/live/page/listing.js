// @ts-check
// The keys of one database with a prefix, a page at a time. Choosing one compares its replicas.

import { Poll } from "./reports.js";
import { element } from "./rich.js";
import { byId, counted, duration, keyText, Rows, setText, size, valueText } from "./texts.js";
import { grouped } from "./words.js";

/** @import { Key, Keyspace, Preview, PreviewPage } from "./reports.js" */

const PAGE_KEYS = 50;
const PAUSE_MS = 500;
const CANVAS = "canvas/";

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

  /** @param {{ key: Key, watch: (key: Key) => void, suggest: (keys: Key[]) => void }} replicas */
  constructor(replicas) {
    this.replicas = replicas;
    /** @type {Poll<PreviewPage>} */
    this.poll = new Poll(
      () => this.#target(),
      PAUSE_MS,
      (page) => this.#show(page),
    );
    /** @type {Rows<Preview>} */
    this.rows = new Rows(
      byId("key-rows"),
      (item) => item.key,
      (item) => this.#row(item.key),
    );
    this.#prefix.addEventListener("input", () => this.#turn([]));
    this.#database.addEventListener("change", () => {
      this.#isDatabaseChosen = true;
      this.#turn([]);
    });
    this.#previous.addEventListener("click", () => this.#turn(this.#afters.slice(0, -1)));
    this.#next.addEventListener("click", () => {
      const next = this.#page?.next;
      if (typeof next === "string") this.#turn([...this.#afters, next]);
    });
    byId("filter").addEventListener("submit", (event) => {
      event.preventDefault();
      if (this.#prefix.value) this.#watch(this.#prefix.value);
      else this.#prefix.focus();
    });
    byId("canvas-keys").addEventListener("click", () => {
      this.#prefix.value = CANVAS;
      this.#prefix.focus();
      this.#turn([]);
    });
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
      const option = this.#database.options[db] ?? this.#database.appendChild(new Option("", String(db)));
      setText(option, `${db} (${counted(count, "key")})`);
      option.hidden = !count && db > 0 && db !== this.#db;
    });
    const own = keys.map((count, db) => count - (db ? 0 : canvas_keys));
    const first = own.findIndex((count) => count > 0);
    if (!this.#isDatabaseChosen && !own[this.#db] && first >= 0) this.#database.value = String(first);
    if (this.#target() !== before) this.#turn([]);
  }

  #target() {
    const query = new URLSearchParams({ db: String(this.#db), prefix: this.#prefix.value, limit: String(PAGE_KEYS) });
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
    if (this.#page) this.rows.show(this.#page.items);
  }

  /** @param {PreviewPage | null} page */
  #show(page) {
    this.#page = page;
    const items = page?.items ?? [];
    const prefix = this.#prefix.value;
    this.replicas.suggest(items.map(({ key }) => ({ db: this.#db, key })));
    this.rows.show(items);
    this.#previous.disabled = !this.#afters.length;
    this.#next.disabled = typeof page?.next !== "string";
    setText(byId("page-number"), `page ${this.#afters.length + 1}`);
    const none = prefix ? "No key begins with that." : "No keys here.";
    setText(byId("key-note"), this.poll.problem || (items.length ? "" : none));
    byId("canvas-keys").hidden = !(page && this.#canvasKeys && this.#foldsCanvas && CANVAS.startsWith(prefix));
    setText(byId("canvas-keys"), `Show the ${counted(this.#canvasKeys, "key")} of the stories, in ${CANVAS}`);
  }

  /** @param {string} key */
  #row(key) {
    const button = element("button", { type: "button", title: keyText(key) }, element("bdi", {}, keyText(key)));
    const value = element("bdi");
    const cells = ["type", "size", "ttl", "version"].map((className) => element("td", { className }));
    const name = element("th", { scope: "row" }, button);
    const root = element("tr", {}, name, element("td", { className: "value" }, value), ...cells);
    button.addEventListener("click", () => this.#watch(key));
    /** @param {Preview} item */
    const show = (item) => {
      const type = item.count === null ? item.type : `${item.type} of ${grouped(item.count)}`;
      const texts = [type, size(item.size_bytes), item.ttl_ms === null ? "" : duration(item.ttl_ms), `${item.version}`];
      for (const [place, text] of texts.entries()) setText(cells[place], text);
      setText(value, valueText(item));
      value.title = valueText(item);
      button.ariaPressed = String(this.replicas.key.db === this.#db && this.replicas.key.key === key);
    };
    return { root, show };
  }
}
