// @ts-check
// How much the cluster is used: its data against the limit, commands a second, and the longest lists.

import { keyButton } from "./keys.js";
import { element } from "./rich.js";
import { byId, Rows, setText, size } from "./texts.js";
import { grouped } from "./words.js";

/** @import { Key, Keyspace, Report, Status } from "./reports.js" */
/** @typedef {Key & { length: number, change: number, seen: number }} List */

const UNKNOWN = "–";
const RATE_WINDOW_S = 2;
const MOST_LISTS = 5; // so many a node reports
const DRAINED_MS = 10000; // an empty list does not exist, but it is shown for so long

/** @param {Key} key */
const idOf = ({ db, key }) => `${db} ${key}`;

export class Usage {
  /** @type {Map<string, Report[]>} the recent reports of each node */
  #reports = new Map();
  /** @type {Map<string, List>} */
  #lists = new Map();
  #longest = 1;

  /** @param {(key: Key) => void} watch */
  constructor(watch) {
    /** @type {Rows<List>} */
    this.rows = new Rows(
      byId("lists"),
      (/** @type {List} */ list) => idOf(list),
      (list) => this.#row(list, watch),
    );
  }

  /** @param {Status | null} status */
  showSize(status) {
    if (!status) return setText(byId("data-size"), UNKNOWN);
    const { data_bytes: bytes = 0, max_data_bytes: limit = 0 } = status;
    const isFull = limit > 0 && bytes >= limit;
    setText(byId("data-size"), size(bytes));
    setText(byId("data-limit"), limit ? `${isFull ? "full, limit" : "of at most"} ${size(limit)}` : "data, no limit");
    byId("data-meter").style.setProperty("--share", String(limit ? Math.min(1, bytes / limit) : 0));
    byId("data-used").classList.toggle("some", isFull);
  }

  /**
   * Each node's rate is by its own clock, and starts again when the node does.
   * @param {Report[]} reports
   */
  showCommands(reports) {
    let [http, redis] = [0, 0];
    for (const now of reports) {
      const isRecent = (/** @type {Report} */ { uptime_s }) =>
        uptime_s < now.uptime_s && uptime_s > now.uptime_s - RATE_WINDOW_S;
      const recent = this.#reports.get(now.node)?.filter(isRecent) ?? [];
      this.#reports.set(now.node, [...recent, now]);
      const [then] = recent;
      if (!then) continue;
      http += (now.http_commands - then.http_commands) / (now.uptime_s - then.uptime_s);
      redis += (now.redis_commands - then.redis_commands) / (now.uptime_s - then.uptime_s);
    }
    setText(byId("commands"), reports.length ? grouped(Math.round(http) + Math.round(redis)) : UNKNOWN);
    setText(byId("commands-by"), reports.length ? `(${grouped(http)} HTTP, ${grouped(redis)} Redis)` : "");
    setText(byId("commands-on"), reports.length === 1 ? ", on this node" : "");
  }

  /** @param {Keyspace | null} keyspace */
  showKeyspace(keyspace) {
    if (!keyspace) {
      setText(byId("key-count"), UNKNOWN);
      return this.rows.show([]);
    }
    const { keys, lists } = keyspace;
    const count = keys.reduce((sum, each) => sum + each);
    setText(byId("key-count"), grouped(count));
    setText(byId("key-count-says"), count === 1 ? "key" : "keys");
    const seen = performance.now();
    const shown = lists.map((list) => {
      const change = list.length - (this.#lists.get(idOf(list))?.length ?? list.length);
      return { ...list, change, seen };
    });
    const gone = [...this.#lists.values()].filter((list) => !lists.some((each) => idOf(each) === idOf(list)));
    // Beside as many lists as a node reports, one that is gone may only have been overtaken.
    for (const list of gone.filter((each) => seen - each.seen < DRAINED_MS)) {
      if (shown.length < MOST_LISTS) shown.push({ ...list, length: 0, change: 0 });
    }
    this.#lists = new Map(shown.map((list) => [idOf(list), list]));
    this.#longest = shown.length ? Math.max(this.#longest, ...shown.map((list) => list.length)) : 1;
    this.rows.show(shown);
  }

  /**
   * @param {Key} key
   * @param {(key: Key) => void} watch
   */
  #row({ db, key }, watch) {
    const button = keyButton(key);
    const [trend, length, bar] = [element("span"), element("b"), element("i", { className: "meter" })];
    button.addEventListener("click", () => watch({ db, key }));
    /** @param {List} list */
    const show = (list) => {
      const moves = !list.length ? "drained" : list.change > 0 ? "grows" : list.change < 0 ? "drains" : "";
      setText(trend, [db ? `database ${db}` : "", moves].filter(Boolean).join(", "));
      setText(length, grouped(list.length));
      bar.style.setProperty("--share", String(list.length / this.#longest));
    };
    return { root: element("li", {}, button, trend, length, bar), show };
  }
}
