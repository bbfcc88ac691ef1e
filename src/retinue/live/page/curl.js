// @ts-check
// The curl command for a request of the page at /docs.

/** @typedef {{ method: string, url: string, headers: Record<string, string>, body?: string | File }} SentRequest */

/** Quote a word for a POSIX shell, if it needs that. @param {string} word */
const quoted = (word) => (/^[\w:/.,%@-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/**
 * The command takes the token from a variable, so that no token appears on a screen or in a shell's history.
 * @param {SentRequest} request
 * @param {{ needs_token: boolean, needs_ca: boolean }} node
 */
export function curlCommand({ method, url, headers, body }, node) {
  const words = ["curl"];
  // With -X HEAD, curl would wait for a body.
  if (method === "HEAD") words.push("--head");
  else if (method !== "GET") words.push("-X", method);
  words.push(quoted(url));
  if (node.needs_ca) words.push("--cacert ca.pem");
  if (node.needs_token || headers.Authorization) words.push('-H "Authorization: Bearer $RETINUE_TOKEN"');
  if (headers.accept === "text/event-stream") words.push("--no-buffer");
  else if (/octet-stream|ndjson/.test(headers.accept ?? "")) words.push("-H", quoted(`Accept: ${headers.accept}`));
  if (body) {
    words.push("-H", quoted(`Content-Type: ${headers["Content-Type"]}`));
    if (body instanceof File) words.push("--data-binary", quoted(`@${body.name}`));
    else words.push("--data-raw", quoted(body));
  }
  return words.join(" ");
}
