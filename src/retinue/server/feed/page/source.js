// @ts-check
// The line that names the cluster on the page: the user's, a practice cluster, or a simulation and the reason for it.

import { element } from "./rich.js";
import { byId } from "./texts.js";
import { token, tokenProblem } from "./token.js";

/**
 * @typedef {{ status: number, body: { detail: string, leader?: string | null } }} Refusal
 * @typedef {{ url: string, page: string, can: string[] }} Hello
 * @typedef {(string | HTMLElement)[]} Reason
 */

/**
 * Why a page whose server sends it no events can only simulate.
 * @param {Refusal | null} refusal `null` if the server is neither a node nor a dashboard
 * @returns {Reason}
 */
export function whyNoEvents(refusal) {
  if (!refusal) return ["This page belongs to no cluster."];
  const { detail, leader } = refusal.body;
  if (refusal.status === 401) return [tokenProblem(detail)];
  if (!leader) return [detail];
  return ["Only the leader sees writes on their way: open ", element("a", { href: leader }, "the leader's page"), "."];
}

/**
 * Why a page that shows a real cluster gets no practice nodes.
 * @param {Hello} hello
 * @returns {Reason | null} `null` if it gets them
 */
export function whyNoPractice({ url, page, can }) {
  if (can.includes("practice")) return null;
  if (page === url) return ["A node's own page starts no practice nodes: open the dashboard for those."];
  const cause = token ? "The token of this page is not the dashboard's" : "Practice nodes need the dashboard's token";
  return [`${cause}: open the whole address that the dashboard has printed.`];
}

/** @param {string} name */
export function showRealSource(name) {
  byId("source").className = "";
  byId("source").replaceChildren(name);
}

/** @param {Reason} reason */
export function showSimulatedSource(reason) {
  byId("source").className = "simulated";
  byId("source").replaceChildren("Simulation: these nodes are not real. ", ...reason);
}
