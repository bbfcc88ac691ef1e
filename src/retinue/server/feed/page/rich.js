// Sentences with emphasis. They become text nodes and never markup, so nothing that a cluster says can be an element.

const MARKS = { "*": "", _: "you" };

/**
 * rich`Let *one* be enough. _Drag the flag._ ${anything}`: bold, and what the reader is to do.
 *
 * Marks count only in what is written here; values are plain text, or sentences that were made in the same way.
 */
export function rich(parts, ...values) {
  const pieces = [];
  let mark = null;
  parts.forEach((part, i) => {
    for (const text of part.split(/([*_])/)) {
      if (text in MARKS) mark = mark === null ? MARKS[text] : null;
      else if (text) pieces.push([mark, text]);
    }
    if (Array.isArray(values[i])) pieces.push(...values[i]);
    else if (i < values.length) pieces.push([mark, String(values[i])]);
  });
  return pieces;
}

export const plain = (pieces) => pieces.map(([, text]) => text).join("");

/** An element with these properties and children; texts stay texts. */
export function element(tag, properties = {}, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

export function write(place, pieces) {
  place.replaceChildren(...pieces.map(([mark, text]) => (mark === null ? text : element("b", { className: mark }, text))));
}
