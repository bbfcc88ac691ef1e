// @ts-check
// The curl command for a request of the live page, or of the page at /docs.

/** @typedef {{ method: string, url: string, headers: Record<string, string>, body?: string | File }} SentRequest */

/** Quote a word for a POSIX shell, if it needs that. @param {string} word */
const quoted = (word) => (/^[\w:/.,%@-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/**
 * @param {SentRequest} request
 * @param {string} placeholder what stands for the token, which must appear on no screen; empty if none is needed
 * @param {boolean} needsCa whether the server has a certificate of the cluster's own CA
 */
export function curlCommand({ method, url, headers, body }, placeholder, needsCa) {
  const words = ["curl"];
  // With -X HEAD, curl would wait for a body.
  if (method === "HEAD") words.push("--head");
  else if (method !== "GET") words.push("-X", method);
  words.push(quoted(url));
  if (needsCa) words.push("--cacert ca.pem");
  if (placeholder) words.push(`-H "Authorization: Bearer ${placeholder}"`);
  if (headers.accept === "text/event-stream") words.push("--no-buffer");
  else if (/octet-stream|ndjson/.test(headers.accept ?? "")) words.push("-H", quoted(`Accept: ${headers.accept}`));
  if (body) {
    words.push("-H", quoted(`Content-Type: ${headers["Content-Type"]}`));
    if (body instanceof File) words.push("--data-binary", quoted(`@${body.name}`));
    else words.push("--data-raw", quoted(body));
  }
  return words.join(" ");
}
