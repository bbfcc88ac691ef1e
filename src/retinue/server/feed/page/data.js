// @ts-check
// The view of the user's own data. It takes the place of the stories, always shows the real cluster, and only reads.

import { keepInAddress, placeInAddress } from "./address.js";
import { Listing } from "./listing.js";
import { Replicas } from "./replicas.js";
import { Poll, read } from "./reports.js";
import { showSummary } from "./summary.js";
import { byId } from "./texts.js";
import { Usage } from "./usage.js";
import { Value } from "./value.js";

/** @import { Keyspace, Status } from "./reports.js" */

const STATUS_PAUSE_MS = 1000;
const KEYSPACE_PAUSE_MS = 500;

/**
 * Whether any database has a key that no story has written.
 * @param {Keyspace} keyspace
 */
const hasOwnKeys = ({ keys, canvas_keys }) => keys.reduce((sum, count) => sum + count) > canvas_keys;

export class DataPanel {
  isOpen = false;

  constructor() {
    const replicas = new Replicas(
      (reports, cards) => {
        usage.showCommands(reports);
        this.value.show(replicas.key, cards, replicas.status, {
          isDashboard: Boolean(reports[0]?.state),
          mayWrite: replicas.mayWrite,
        });
      },
      () => {
        listing.markKey();
        this.#keepPlace();
      },
    );
    const usage = new Usage((key) => replicas.watch(key));
    const listing = new Listing(replicas, () => this.#keepPlace());
    this.replicas = replicas;
    this.listing = listing;
    this.value = new Value();
    /** @type {Poll<Status>} */
    this.status = new Poll(
      () => read("status"),
      STATUS_PAUSE_MS,
      (body) => {
        // While no leader responds, the members are still known, but their lag is not.
        const unknown = { node: "", leader: null, followers: [], summary: undefined };
        replicas.status = body ?? (replicas.status && { ...replicas.status, ...unknown });
        showSummary(body, this.status.problem);
        usage.showSize(body);
      },
    );
    /** @type {Poll<Keyspace>} */
    this.keyspace = new Poll(
      () => read("keyspace"),
      KEYSPACE_PAUSE_MS,
      (body) => {
        if (!this.isOpen) return body && hasOwnKeys(body) && this.open();
        usage.showKeyspace(body);
        if (body) listing.showDatabases(body);
      },
      () => replicas.stamp(!this.isOpen),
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
    const place = placeInAddress();
    if (place) [this.listing.choice, this.replicas.chosenKey] = [place, place.key];
    this.#keepPlace();
    this.#show(true);
    for (const poll of this.polls) poll.start();
  }

  close() {
    this.#show(false);
    for (const poll of this.polls) poll.stop();
    this.value.stop();
  }

  #keepPlace() {
    keepInAddress({ ...this.listing.choice, key: this.replicas.chosenKey });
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
