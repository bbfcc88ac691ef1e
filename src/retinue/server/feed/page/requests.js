// Requests to the cluster. The last line of the page shows the newest one and its answer, to copy as curl or Python.

import { curlCommand } from "./curl.js";
import { element } from "./rich.js";
import { toast } from "./toast.js";
import { token, withToken } from "./token.js";

const $ = (id) => document.getElementById(id);

// Only a node has TLS, and its index says whose certificate that is.
const needsCa = location.protocol === "https:" && (await fetch("/", { headers: { Accept: "application/json" } }).then((index) => index.json())).needs_ca;

export const hasFailed = ({ status }) => status >= 400 || status === 0;

export class Requests {
  #settled = new WeakMap(); // for each cluster, its last change of the rules

  constructor(app) {
    this.app = app;
  }

  async send(method, path, body) {
    const request = { method, path, body };
    const { source } = this.app;
    this.#show(request);
    // A change of the quorum is a write itself: while it commits, the cluster refuses the next one. So, in turn.
    const turn = path === "/config" ? this.#settled.get(source) : null;
    const answering = Promise.resolve(turn).then(() => source.request(method, path, body));
    if (path === "/config") this.#settled.set(source, answering);
    const answer = await answering;
    const failed = hasFailed(answer);
    if (source === this.app.source && (failed || this.shown === request)) this.#show(request, failed ? answer.body.detail : "done", failed);
    return answer;
  }

  /** Offer a request that was not sent: what one could ask at this moment. */
  offer(path) {
    this.#show({ method: "GET", path });
  }

  #show(request, answer = "", failed = false) {
    this.shown = request;
    const body = request.body ? ` ${JSON.stringify(request.body)}` : "";
    $("request-says").textContent = `${request.method} ${request.path}${body}`;
    $("answer-says").textContent = answer;
    $("answer-says").className = failed ? "bad" : "";
    const { path } = this.app.source;
    if (path === undefined) return $("copies").replaceChildren(); // a simulation has no address
    const buttons = Object.entries(commands(request, location.origin + path)).map(([name, text]) => {
      const button = element("button", { type: "button", title: text }, name);
      button.addEventListener("click", () => this.#copy(text));
      return button;
    });
    $("copies").replaceChildren("copy as", ...buttons);
  }

  /** The copied command works as it is; the token itself is never shown. */
  async #copy(text) {
    const whole = withToken(text);
    const copied = await navigator.clipboard?.writeText(whole).then(() => true, () => false);
    toast(copied ? `Copied: ${text.split("\n").at(-1)}` : text); // without permission, to copy by hand
  }
}

/** A request as text that does the same without this page. `there` is the server, at the address that reaches it. */
export function commands({ method, path, body }, there) {
  const json = body && Object.keys(body).length ? JSON.stringify(body) : null;
  const request = { method, url: there + path, headers: { "Content-Type": "application/json" }, body: json };
  const given = [JSON.stringify(there + path)];
  if (json) given.push(`json=${python(json)}`);
  if (token) given.push('headers={"Authorization": "Bearer TOKEN"}');
  if (needsCa) given.push('verify="ca.pem"');
  return { curl: curlCommand(request, token ? "TOKEN" : "", needsCa), Python: `import requests\nprint(requests.${method.toLowerCase()}(${given.join(", ")}).json())` };
}

/** JSON as Python writes it: no text in the requests of this page has one of these words. */
const python = (json) => json.replace(/\b(true|false|null)\b/g, (word) => ({ true: "True", false: "False", null: "None" })[word]);
