// @ts-check
// Indents JSON a part at a time. It changes only the space between tokens, so every number stays as it was written.

/** @typedef {{ depth: number, inString: boolean, isEscaped: boolean, hasOpened: boolean }} IndentState */

/** @type {IndentState} */
export const AT_START = { depth: 0, inString: false, isEscaped: false, hasOpened: false };

const MOST_LEVELS = 32;
const SPACE = /[ \t\n\udc0d]/u; // a carriage return is decoded as a byte

/**
 * @param {string} part decoded text
 * @param {IndentState} before the state after the preceding part
 * @returns {[string, IndentState]}
 */
export function indented(part, before) {
  let { depth, inString, isEscaped, hasOpened } = before;
  const lineBreak = () => `\n${"  ".repeat(Math.max(0, Math.min(depth, MOST_LEVELS)))}`;
  let text = "";
  for (const character of part) {
    if (inString) {
      text += character;
      inString = isEscaped || character !== '"';
      isEscaped = !isEscaped && character === "\\";
    } else if (!SPACE.test(character)) {
      const closes = "}]".includes(character);
      if (closes) depth -= 1;
      if (closes !== hasOpened) text += lineBreak(); // an empty object or array stays on its line
      text += character;
      hasOpened = "{[".includes(character);
      inString = character === '"';
      if (hasOpened) depth += 1;
      if (character === ",") text += lineBreak();
      if (character === ":") text += " ";
    }
  }
  return [text, { depth, inString, isEscaped, hasOpened }];
}
