// @ts-check
// The token of this page. It comes in the fragment, which no log and no Referer ever sees, and leaves the address bar at
// once. It is kept for this origin, port included; a cookie would go to every port of this machine.

const IN_ADDRESS = /[#&]token=([\w.~+/=-]+)/;

/** Move a token from the address to the tab's storage. Returns whether the address had one. */
export function takeToken() {
  const [whole, given] = IN_ADDRESS.exec(location.hash) ?? [];
  if (!whole || !given) return false;
  sessionStorage.setItem("token", given);
  const fragment = location.hash.replace(whole, "").replace(/^&/, "#");
  history.replaceState(null, "", location.pathname + location.search + fragment);
  return true;
}

takeToken();

export const token = sessionStorage.getItem("token");

/** @type {Record<string, string>} */
export const authorization = token ? { Authorization: `Bearer ${token}` } : {};

/**
 * Why the server has refused this page's token, or the lack of one, and what to do.
 * @param {string} detail the server's own explanation
 */
export function tokenProblem(detail) {
  return token ? detail : "This cluster needs a token: open the page with #token=TOKEN at the end of its address.";
}

/**
 * A command with this page's token in the place that it has for one.
 * @param {string} command
 */
export const withToken = (command) => command.replace("Bearer TOKEN", `Bearer ${token}`);
