// @ts-check
// The cluster's own summary of its state, with the lines that `retinue status` prints.

import { element } from "./rich.js";
import { byId } from "./texts.js";

/**
 * @param {import("./reports.js").Status | null} status
 * @param {string} problem why there is no status
 */
export function showSummary(status, problem) {
  const lines = status?.summary?.lines ?? [`The state of the cluster is unknown. ${problem}`];
  const list = byId("cluster-summary");
  if (list.textContent === lines.join("")) return;
  const problems = [status?.summary?.refusal, status?.summary?.warning].filter(Boolean).length;
  list.replaceChildren(
    ...lines.map((line, place) => element("li", { className: place < lines.length - problems ? "" : "bad" }, line)),
  );
}
