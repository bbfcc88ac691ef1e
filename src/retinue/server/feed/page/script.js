// @ts-check
// The cluster as one story's script uses it. Whatever does not go as the script says throws, and so stops the story.

import { keyOf, otherShade } from "./pictures.js";

/**
 * @typedef {[method: string, path: string, body?: object]} ScriptedRequest
 * @typedef {{ status: number, body: { detail?: string } }} ScriptedResponse
 * @typedef {{ leads: Uint8Array }} Tick
 *
 * @typedef {object} Page
 * @property {object} source
 * @property {{ last: Tick }} history
 * @property {object} moment
 * @property {(...request: ScriptedRequest) => Promise<ScriptedResponse>} send
 */

const WAIT_MS = 12000;
const POLL_MS = 100;

/** @param {number} ms */
export const sleep = (ms) => new Promise((done) => setTimeout(done, ms));

/** The reason why a story cannot go on. */
export class StoryStopped extends Error {}

export class ScriptedCluster {
  #page;
  #source;

  /** @param {Page} page */
  constructor(page) {
    this.#page = page;
    this.#source = page.source;
    this.history = page.history;
    this.moment = page.moment;
  }

  /** The newest tick, even if the page stands still. */
  get tick() {
    return this.history.last;
  }

  /** @param {ScriptedRequest} request */
  async send(...request) {
    this.#checkShown();
    const { status, body } = await this.#page.send(...request);
    if (status < 200 || status >= 300) throw new StoryStopped(body.detail);
    return body;
  }

  /**
   * Send one request after the other.
   * @param {ScriptedRequest[]} requests
   */
  async all(requests) {
    for (const request of requests) await this.send(...request);
  }

  /**
   * Write the other shade to a key of the picture.
   * @param {number} cell
   */
  toggle(cell) {
    return this.send("PUT", `/kv/${keyOf(cell)}`, { value: otherShade(this.tick, cell) });
  }

  /**
   * Wait until the newest tick is as wanted. Returns false if that takes too long.
   * @param {(tick: Tick) => unknown} isWanted
   */
  async until(isWanted, ms = WAIT_MS) {
    const end = performance.now() + ms;
    while (!(await isWanted(this.tick))) {
      if (performance.now() > end) return false;
      await sleep(POLL_MS);
      this.#checkShown();
    }
    return true;
  }

  /**
   * Like `until`, but the story stops with `failure` if it takes too long.
   * @param {(tick: Tick) => unknown} isWanted
   * @param {string} failure
   */
  async expect(isWanted, failure) {
    if (!(await this.until(isWanted))) throw new StoryStopped(`${failure} within ${WAIT_MS / 1000} seconds.`);
  }

  /** A story that was left must not act on the next cluster. */
  #checkShown() {
    if (this.#page.source !== this.#source) throw new StoryStopped("The page shows another cluster.");
  }
}
