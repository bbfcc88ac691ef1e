// @ts-check
// Requests of the page at /docs. Swagger UI waits for the end of a response and then highlights all of it, so an
// endless response would hang the page, and a large one would freeze it.

const LIMIT_CHARACTERS = 50_000;
const STREAM_S = 5;

/**
 * Like `fetch`, but a long text or a stream of events is cut off, and then ends with a note.
 * @param {string} url
 * @param {RequestInit} options
 */
export async function fetchBeginning(url, options) {
  const response = await fetch(url, options);
  const type = response.headers.get("content-type") ?? "";
  // Swagger UI offers raw bytes as a download, which must be whole.
  if (!response.body || type === "application/octet-stream") return response;

  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  let note = "";
  const stop = (/** @type {string} */ limit) => {
    note = `\n\n[This page shows only the first ${limit}. The curl command gets the rest.]`;
    reader.cancel();
  };
  const isEndless = type.startsWith("text/event-stream");
  const timer = isEndless ? setTimeout(stop, STREAM_S * 1000, `${STREAM_S} seconds`) : undefined;
  try {
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      text += chunk.value;
      if (text.length > LIMIT_CHARACTERS) stop(`${LIMIT_CHARACTERS.toLocaleString("en")} characters`);
    }
  } finally {
    clearTimeout(timer);
  }
  return new Response(text.slice(0, LIMIT_CHARACTERS) + note, response);
}
