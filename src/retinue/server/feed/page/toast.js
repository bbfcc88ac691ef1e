// @ts-check
// A message in front of the page. It is in view on every screen, wherever the page is scrolled to.

import { byId } from "./texts.js";

const SHORTEST_MS = 5000;
const MS_PER_CHARACTER = 70;

let timer = 0;

/**
 * Show this text, by default for as long as it takes to read. An empty text removes the message.
 * @param {string} text
 */
export function toast(text, ms = Math.max(SHORTEST_MS, MS_PER_CHARACTER * text.length)) {
  const place = byId("toast");
  place.textContent = text;
  place.classList.toggle("on", text !== "");
  clearTimeout(timer);
  timer = setTimeout(() => place.classList.remove("on"), ms);
}
