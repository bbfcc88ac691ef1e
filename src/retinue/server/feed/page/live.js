// A real cluster: one stream of events in, plain requests out. It has the same face as the simulation.

import { authorization } from "./token.js";

const AGAIN_MS = 1000;
const RETRIES = 3; // a story cannot wait for its cluster for ever
const SILENT = "The dashboard does not respond.";
const HIDDEN_MS = 30000; // a browser has six connections to a server for all its tabs: a hidden page gives its own back

export class LiveCluster {
  /** The status and the body with which the last request for events was refused; `null` if it was not. */
  refusal = null;

  #open = null;
  #closed = new AbortController();

  /** The cluster of this page's server, or `null` if it has none. It may have refused its events. */
  static async find() {
    const cluster = new LiveCluster();
    cluster.#open = await cluster.#stream();
    return cluster.#open || cluster.refusal ? cluster : null;
  }

  /** Six new nodes to play with, in place of any earlier ones; or else the `problem`. */
  static async practice() {
    const { status, body } = await new LiveCluster().#fetch("POST", "/practice");
    return status === 200 ? { cluster: new LiveCluster(body.path) } : { problem: body.detail };
  }

  /** `path`: where the dashboard serves a practice cluster; empty for the user's cluster, which is only read. */
  constructor(path = "") {
    this.path = path;
  }

  /** Call `tell(name, data)` for each event; after a break the stream begins with `hello` again. */
  async connect(tell) {
    const { signal } = this.#closed;
    let failures = 0;
    while (!signal.aborted) {
      while (document.hidden && !this.#open) await new Promise((seen) => document.addEventListener("visibilitychange", seen, { once: true }));
      const stream = this.#open ?? (await this.#stream());
      this.#open = null;
      if (stream) await this.#read(stream, tell);
      if (signal.aborted) return;
      failures = stream ? 0 : failures + 1;
      if (this.path && [401, 404].includes(this.refusal?.status)) return tell("ended", {});
      if (this.path && failures > RETRIES) return tell("ended", { detail: this.refusal?.body.detail ?? SILENT });
      tell("gone", {});
      await new Promise((later) => setTimeout(later, AGAIN_MS));
    }
  }

  close() {
    this.#closed.abort();
  }

  async request(method, path, body) {
    if (this.path || method === "GET") return this.#fetch(method, path, body);
    return { status: 403, body: { detail: "Not sent: this page only shows your cluster." } };
  }

  async #fetch(method, path, body) {
    const headers = { "Content-Type": "application/json", ...authorization };
    const traced = method === "PUT" && path.startsWith("/kv/") ? `${path}?trace=1` : path; // so that a click is followed
    try {
      const answer = await fetch(this.path + traced, { method, headers, body: body && JSON.stringify(body), signal: this.#closed.signal });
      return { status: answer.status, body: await answer.json() };
    } catch {
      return { status: 0, body: { detail: SILENT } };
    }
  }

  /** `fetch` and not EventSource: that one cannot send a token. */
  async #stream() {
    this.refusal = null;
    try {
      const answer = await fetch(this.path ? `${this.path}/events` : "events", { headers: authorization, cache: "no-store", signal: this.#closed.signal });
      const type = answer.headers.get("content-type") ?? "";
      if (!answer.ok && type.includes("json")) this.refusal = { status: answer.status, body: await answer.json() };
      return answer.ok && type.startsWith("text/event-stream") ? answer.body.pipeThrough(new TextDecoderStream()).getReader() : null;
    } catch {
      return null;
    }
  }

  async #read(stream, tell) {
    let text = "";
    let timer;
    const watch = () => {
      clearTimeout(timer);
      if (document.hidden) timer = setTimeout(() => stream.cancel(), HIDDEN_MS);
    };
    document.addEventListener("visibilitychange", watch);
    try {
      for (;;) {
        const { done, value } = await stream.read();
        if (done) return;
        const events = (text + value).split("\n\n");
        text = events.pop();
        for (const event of events) {
          const found = /^event: (\w+)\ndata: (.*)$/.exec(event);
          if (found) tell(found[1], JSON.parse(found[2]));
        }
      }
    } catch {
      return; // the connection broke
    } finally {
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", watch);
    }
  }
}
