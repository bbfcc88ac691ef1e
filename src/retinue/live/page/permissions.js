// @ts-check
// Why controls of the page are disabled or missing, and how to get them.

/**
 * @param {{ url: string, page: string, can: string[] }} hello
 * @returns {string} empty if the page may do everything
 */
export function whyDisabled({ url, page, can }) {
  if (can.includes("processes") && can.includes("config")) return "";
  if (page === url) {
    const rules = "The quorum and the delay need an admin token: add #token=TOKEN to the address. ";
    return `${can.includes("config") ? "" : rules}This is a node's own page. Only the dashboard adds writes.`;
  }
  if (!can.includes("load")) return "These controls need the dashboard's token: open its newest address, with #token=.";
  if (can.includes("config")) return "This dashboard cannot stop nodes. For containers, use docker compose stop NAME.";
  return "The quorum and the delay need a leader, and an admin token in the dashboard's RETINUE_TOKEN.";
}
