// @ts-check
// What nodes report about their data (docs/reference/http.md), and how the page keeps reading it. It only ever sends GET.

import { authorization, tokenProblem } from "./token.js";

/**
 * @typedef {object} Preview A key with the beginning of its value, both with escapes for what is not printable.
 * @property {string} key
 * @property {string} type
 * @property {number} size_bytes
 * @property {number | null} count
 * @property {number} groups
 * @property {boolean} is_json
 * @property {boolean} committed
 * @property {number | null} ttl_ms
 * @property {number} version
 * @property {string} value
 * @property {boolean} truncated
 *
 * @typedef {{ items: Preview[], next: string | null }} PreviewPage
 * @typedef {{ text: string, size_bytes: number, checksum: number | null }} ValueCell
 * @typedef {{ position: string, label: string, cells: ValueCell[] }} ValueRow
 *
 * @typedef {object} ValuePage
 * @property {string} key
 * @property {Preview | null} item
 * @property {string | null} text
 * @property {boolean} is_json
 * @property {number} size_bytes
 * @property {string[]} columns
 * @property {ValueRow[]} rows
 * @property {string | null} next
 * @property {string | null} last
 *
 * @typedef {{ db: number, key: string }} Key
 * @typedef {{ keys: number[], canvas_keys: number, lists: (Key & { length: number })[] }} Keyspace
 *
 * @typedef {object} Report What one node has of a key.
 * @property {string} node
 * @property {boolean} [may_be_old] Only the dashboard knows it.
 * @property {string} [state] Only the dashboard knows it, and the next three.
 * @property {boolean} [leads]
 * @property {boolean} [is_newest]
 * @property {"current" | "old" | "ahead" | "never_saved" | "diverged"} [standing]
 * @property {undefined} [problem]
 * @property {string} role
 * @property {number} epoch
 * @property {number} trusted
 * @property {number} last_version
 * @property {boolean} is_stale
 * @property {Record<string, number>} contiguous
 * @property {number} uptime_s
 * @property {number} http_commands
 * @property {number} redis_commands
 * @property {boolean} [may_write] A node of the previous release does not send it.
 * @property {Preview | null} item
 * @property {boolean} committed
 * @property {string[]} holders
 *
 * @typedef {{ node: string, state: string, leads: boolean, problem: string }} NoReport
 * @typedef {{ name: string, url: string, label?: string }} Member
 *
 *
 * @typedef {object} Summary
 * @property {string | null} leader
 * @property {boolean | null} takes_writes
 * @property {string | null} refusal
 * @property {string | null} warning
 * @property {string[]} lines
 *
 * @typedef {object} Status
 * @property {Summary} [summary]
 * @property {string} node
 * @property {string | null} leader
 * @property {Member[]} members
 * @property {{ name: string, state: string, lag_versions: number, lag_ms: number | null }[]} followers
 * @property {{ versions: number }} lag
 * @property {number} [data_bytes]
 * @property {number} [max_data_bytes]
 */

const TIMEOUT_MS = 10000;
const CHECK_MS = 50;

/**
 * Reads one route again and again, one request at a time, while the page is visible.
 * @template Body
 */
export class Poll {
  /** Why the last request failed; empty if it did not. */
  problem = "";
  /** @type {AbortController | null} */
  #running = null;

  /**
   * @param {() => Promise<[Body | null, string]>} load returns the body, or the problem
   * @param {number} pauseMs
   * @param {(body: Body | null) => void} show gets `null` after a failure
   * @param {() => string} [stamp] if given, the route is read again only when this has changed
   */
  constructor(load, pauseMs, show, stamp) {
    this.load = load;
    this.stamp = stamp;
    this.pauseMs = pauseMs;
    this.show = show;
  }

  /** Read now. A response to an earlier request is dropped. */
  async start() {
    this.stop();
    this.#running = new AbortController();
    const { signal } = this.#running;
    let seen;
    while (!signal.aborted) {
      const stamp = this.stamp?.();
      const isDue = !document.hidden && (stamp === undefined || stamp !== seen || this.problem);
      if (isDue) {
        const [body, problem] = await this.load();
        if (signal.aborted) return;
        [this.problem, seen] = [problem, stamp];
        this.show(body);
      }
      await new Promise((later) => setTimeout(later, isDue ? this.pauseMs : CHECK_MS));
    }
  }

  stop() {
    this.#running?.abort();
  }
}

/**
 * @param {string} target the path and the query
 * @returns {Promise<[any, string]>} the body, or the problem
 */
export async function read(target) {
  try {
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    const response = await fetch(target, { headers: authorization, cache: "no-store", signal });
    if (!response.headers.get("content-type")?.includes("json")) return [null, "This page has no cluster to read."];
    const body = await response.json();
    if (response.status === 404) return [null, "Upgrade this node to read that: its release is older than the page."];
    return response.ok ? [body, ""] : [null, response.status === 401 ? tokenProblem(body.detail) : body.detail];
  } catch {
    return [null, "Waiting for the cluster."];
  }
}
