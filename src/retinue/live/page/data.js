// @ts-check
// The view of the user's own data. It takes the place of the stories, always shows the real cluster, and only reads.

import { Listing } from "./listing.js";
import { Replicas } from "./replicas.js";
import { Poll } from "./reports.js";
import { showSummary } from "./summary.js";
import { byId } from "./texts.js";
import { Usage } from "./usage.js";

/** @import { Keyspace, Status } from "./reports.js" */

const PAUSE_MS = 500;

/**
 * Whether any database has a key that no story has written.
 * @param {Keyspace} keyspace
 */
export const hasOwnKeys = ({ keys, canvas_keys }) => keys.reduce((sum, count) => sum + count) > canvas_keys;

export class DataPanel {
  isOpen = false;

  constructor() {
    const replicas = new Replicas((reports) => usage.showCommands(reports));
    const usage = new Usage((key) => replicas.watch(key));
    const listing = new Listing(replicas);
    /** @type {Poll<Status>} */
    this.status = new Poll(
      () => "status",
      PAUSE_MS,
      (body) => {
        // While no leader responds, the members are still known, but their lag is not.
        const unknown = { node: "", leader: null, followers: [], summary: undefined };
        replicas.status = body ?? (replicas.status && { ...replicas.status, ...unknown });
        showSummary(body);
        usage.showSize(body);
      },
    );
    /** @type {Poll<Keyspace>} */
    this.keyspace = new Poll(
      () => "keyspace",
      PAUSE_MS,
      (body) => {
        if (!this.isOpen) return body && hasOwnKeys(body) && this.open();
        usage.showKeyspace(body);
        if (body) listing.showDatabases(body);
      },
    );
    this.polls = [this.status, this.keyspace, listing.poll, replicas.poll];
    byId("data-open").addEventListener("click", () => this.open());
  }

  /** Open as soon as the cluster has keys that no story has written, unless `close` is called first. */
  awaitKeys() {
    this.keyspace.start();
  }

  /** Show the summary of the cluster without the rest of the view, until `close` is called. */
  openSummary() {
    byId("cluster-summary").hidden = false;
    this.status.start();
  }

  open() {
    for (const current of document.querySelectorAll("nav [aria-current]")) current.ariaCurrent = null;
    history.replaceState(null, "", "#data");
    this.#show(true);
    for (const poll of this.polls) poll.start();
  }

  close() {
    this.#show(false);
    for (const poll of this.polls) poll.stop();
  }

  /** @param {boolean} isOpen */
  #show(isOpen) {
    this.isOpen = isOpen;
    byId("data").hidden = !isOpen;
    byId("cluster-summary").hidden = !isOpen;
    byId("story").hidden = isOpen;
    byId("data-open").ariaCurrent = isOpen ? "page" : null;
    document.body.classList.toggle("shows-data", isOpen);
  }
}
