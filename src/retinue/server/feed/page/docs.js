// @ts-check
// The page at /docs: Swagger UI on the OpenAPI document of the node that serves it.

import { curlCommand } from "./curl.js";
import { token } from "./token.js";
import { fetchBeginning } from "./trying.js";

/** @typedef {{ node: string, role: string, needs_token: boolean, needs_ca: boolean }} Index */

/** Swagger UI has no type declarations. @typedef {any} Untyped */

const byId = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** @param {string} path */
async function getJson(path) {
  const response = await fetch(path, { headers: { Accept: "application/json" } });
  const body = await response.json();
  if (!response.ok) throw new Error(body.detail);
  return body;
}

/** A plugin that puts the routes first, and the long description of the API after them. @param {Untyped} system */
function routesFirst({ React, getComponent }) {
  const parts = ["SvgAssets", "AuthorizeBtnContainer", "operations", "InfoContainer", "Models"];
  const RoutesFirst = () =>
    React.createElement(
      "div",
      { className: "swagger-ui" },
      ...parts.map((name) => React.createElement(getComponent(name, true))),
    );
  return { components: { RoutesFirst } };
}

/** A plugin that folds a route's optional parameters away, unless they have an example. @param {Untyped} system */
function foldedOptions({ React }) {
  const unfolded = new Set(); // A route that is closed keeps what was typed, so its options must stay in sight.
  const parameters = (/** @type {Untyped} */ Original) => (/** @type {Untyped} */ props) => {
    const route = props.pathMethod.join(" ");
    const [isUnfolded, setUnfolded] = React.useState(unfolded.has(route));
    const isShown = (/** @type {Untyped} */ each) => isUnfolded || each.get("required") || each.has("example");
    const folded = props.parameters.filterNot(isShown).map((/** @type {Untyped} */ each) => each.get("name"));
    const onClick = () => setUnfolded(unfolded.add(route).has(route));
    const label = `Show the optional parameters: ${folded.join(", ")}`;
    return React.createElement(
      "div",
      { className: folded.size ? "folded" : "" },
      folded.size ? React.createElement("button", { className: "unfold", type: "button", onClick }, label) : null,
      React.createElement(Original, { ...props, parameters: props.parameters.filter(isShown) }),
    );
  };
  return { wrapComponents: { parameters } };
}

/** A plugin that sends a request that changes the cluster only after a confirmation. @param {Untyped} system */
function carefulRequests({ fn }) {
  const send = fn.execute;
  /** @param {Untyped} request */
  function execute(request) {
    const { pathName, method, spec } = request;
    const changesCluster = method !== "get" && ["admin", "peer"].includes(spec.paths[pathName][method]["x-role"]);
    const maySend = !changesCluster || confirm(`${method.toUpperCase()} ${pathName} changes your cluster. Send it?`);
    const decline = () => Promise.reject(new Error("The request was not sent."));
    return send({ ...request, userFetch: maySend ? fetchBeginning : decline });
  }
  return { fn: { execute } };
}

/** The leader's URL, if this response is a refusal that names the leader. @param {Untyped} response */
function leaderIn(response) {
  const leader = response.get("status") >= 400 && response.getIn(["body", "leader"]);
  return /^https?:\/\//.test(leader) ? leader : null;
}

/** A plugin that links a follower's refusal to the same route on the leader's page. @param {Untyped} system */
function linkToLeader({ React, specSelectors }) {
  const liveResponse = (/** @type {Untyped} */ Original) => (/** @type {Untyped} */ props) => {
    const leader = leaderIn(props.response);
    const { tags, operationId } = specSelectors.specJson().getIn(["paths", props.path, props.method]).toJS();
    const href = `${leader}/docs#/${tags[0]}/${operationId}`;
    const link = React.createElement("a", { className: "to-leader", href }, `Try it on the leader, ${leader}`);
    return React.createElement("div", null, leader && link, React.createElement(Original, props));
  };
  return { wrapComponents: { liveResponse } };
}

/** A plugin that shows JSON as it came, unless Swagger UI can indent it without a loss. @param {Untyped} system */
function otherJsonAsText({ React }) {
  const responseBody = (/** @type {Untyped} */ Original) => (/** @type {Untyped} */ props) => {
    const isText = /json/.test(props.contentType) && !parsesExactly(props.content);
    return React.createElement(Original, isText ? { ...props, contentType: "text/plain" } : props);
  };
  return { wrapComponents: { responseBody } };
}

/** Whether a text is one JSON value, with no integer that JavaScript would round. @param {string} text */
function parsesExactly(text) {
  let isExact = true;
  try {
    JSON.parse(text, (_, value) => {
      if (Number.isInteger(value) && !Number.isSafeInteger(value)) isExact = false;
    });
  } catch {
    return false;
  }
  return isExact;
}

/** Swagger UI takes JSON lines for bytes, and would not show them. @param {Untyped} response */
async function decodeJsonLines(response) {
  if (!(response.data instanceof Blob && /json/.test(response.data.type))) return response;
  const text = await response.data.text();
  return { ...response, data: text, text };
}

/** Remove the schemas of errors: each route would show the same long example many times. @param {Untyped} spec */
function shortenErrors(spec) {
  for (const operation of Object.values(spec.paths).flatMap(Object.values)) {
    for (const [status, { description }] of Object.entries(operation.responses)) {
      if (Number(status) >= 400) operation.responses[status] = { description };
    }
  }
}

/** A plugin that replaces Swagger UI's curl commands. @param {Index} index */
function curlCommands(index) {
  /** @param {Untyped} request */
  function requestSnippetGenerator_curl(request) {
    const sent = request.toJS();
    const needsToken = index.needs_token || sent.headers.Authorization;
    return curlCommand(sent, needsToken ? "$RETINUE_TOKEN" : "", index.needs_ca);
  }
  return { fn: { requestSnippetGenerator_curl } };
}

async function show() {
  const [index, spec] = await Promise.all([getJson("/"), getJson("/openapi.json")]);
  shortenErrors(spec);
  const ui = /** @type {Untyped} */ (window).SwaggerUIBundle({
    domNode: byId("routes"),
    spec,
    plugins: [routesFirst, foldedOptions, carefulRequests, linkToLeader, otherJsonAsText, curlCommands(index)],
    responseInterceptor: decodeJsonLines,
    layout: "RoutesFirst",
    deepLinking: true,
    tryItOutEnabled: true,
    defaultModelsExpandDepth: 0,
    requestSnippetsEnabled: true,
    requestSnippets: { generators: { curl: { title: "curl", syntax: "bash" } }, languages: ["curl"] },
    onComplete: () => token && ui.preauthorizeApiKey("token", token),
  });
  const node = index.node === index.role ? `the ${index.role}` : `${index.node}, a ${index.role}`;
  byId("about").textContent = `Open a route and press “Execute”. The request goes to this node: ${node}.`;
  byId("with-token").hidden = !index.needs_token;
  byId("with-ca").hidden = !index.needs_ca;
}

document.documentElement.classList.toggle("dark-mode", matchMedia("(prefers-color-scheme: dark)").matches);
show().catch((error) => {
  byId("about").textContent = `The routes could not be loaded: reload the page. ${error.message}`;
});
