// @ts-check
// The worker behind the site's search dialog. It lets lunr search the sections that Zensical has listed.
// website.py puts lunr before this file. The messages are those of Zensical's own worker.

/** @typedef {{location: string, title: string, text: string, path: string[]}} Section */
/** @typedef {Record<string, Record<string, {position: [number, number][]}>>} Matches by word, then by field */

const engine = /** @type {any} */ (globalThis).lunr;

const MESSAGE = { setUp: 0, ready: 1, query: 2, result: 3 };
const MAX_HITS = 20;
const FIELD_BOOSTS = { title: 2, page: 1, text: 1, name: 10 };
/**
 * The weight of a page, by the first pattern that its address matches. Any other page is part of the guide.
 * @type {[RegExp, number][]}
 */
const PAGE_BOOSTS = [
  [/\/faq\.html/, 2],
  [/\/reference\/api\.html/, 0.4],
  [/\/(reference|examples)\//, 1],
  [/\/(internals\/|bench\/|ARCHITECTURE|CONTRIBUTING)/, 0.6],
];
const GUIDE_BOOST = 1.5;
const UNFINISHED_BOOST = 0.3;
/** The search for typos takes seconds in a very long word. */
const MAX_TYPO_LETTERS = 30;
const AS_PREFIX = { wildcard: engine.Query.wildcard.TRAILING, usePipeline: false };

engine.tokenizer.separator = /[^\p{L}\p{N}]/u;

/**
 * The text with spaces in place of its tags and entities, so that each word keeps its position.
 * @param {string} html
 */
function withoutMarkup(html) {
  return html.replace(/<[^>]*>|&#?\w+;/g, (markup) => " ".repeat(markup.length));
}

/**
 * A whole title or query as one word. So `get` finds the method, although lunr leaves out such common words.
 * @param {string} text
 */
function asName(text) {
  return `0${text.toLowerCase().replace(/\W/g, "")}`;
}

/** @param {Section[]} sections */
function buildIndex(sections) {
  return engine((/** @type {any} */ builder) => {
    builder.b(0.4); // A heading that is a whole question must not lose for its length.
    builder.metadataWhitelist = ["position"];
    for (const [field, boost] of Object.entries(FIELD_BOOSTS)) builder.field(field, { boost });
    for (const [id, section] of sections.entries()) {
      const [title, text] = [withoutMarkup(section.title), withoutMarkup(section.text)];
      const fields = { id, title, text, name: asName(title), page: section.path.at(-1) };
      const address = new URL(section.location).pathname;
      builder.add(fields, { boost: PAGE_BOOSTS.find(([pattern]) => pattern.test(address))?.[1] ?? GUIDE_BOOST });
    }
  });
}

/**
 * The sections that have any word of the question, the best first.
 * @param {any} index
 * @param {string} question
 * @returns {{ref: string, matchData: {metadata: Matches}}[]}
 */
function find(index, question) {
  const words = engine.tokenizer(question).filter(engine.stopWordFilter).map(String);
  const isKnown = (/** @type {string} */ word) => index.query((/** @type {any} */ query) => query.term(word)).length;
  return index.query((/** @type {any} */ query) => {
    query.term(asName(question), { fields: ["name"] });
    for (const word of words) {
      query.term(word);
      if (isKnown(word)) continue;
      // The word may be unfinished, or have a typo.
      query.term(word, AS_PREFIX);
      if (word.length > 4 && word.length <= MAX_TYPO_LETTERS) query.term(word, { editDistance: 1 });
    }
    // The last word may be unfinished even if some page has it, as `dash` is.
    if (words.length) query.term(words.at(-1), { ...AS_PREFIX, boost: UNFINISHED_BOOST });
  });
}

/**
 * The places of the matching words in one field, which the dialog marks.
 * @param {Matches} matches
 * @param {string} field
 */
function highlighted(matches, field) {
  const positions = Object.values(matches).flatMap((fields) => fields[field]?.position ?? []);
  const ranges = positions.map(([start, length]) => ({ start, end: start + length, value: length }));
  return { field, value: { highlight: { ranges: ranges.sort((a, b) => a.start - b.start) } } };
}

/** @type {any} */
let siteIndex;

addEventListener("message", ({ data: { type, data } }) => {
  if (type === MESSAGE.setUp) {
    siteIndex = buildIndex(data.items);
    postMessage({ type: MESSAGE.ready });
  } else if (type === MESSAGE.query) {
    const hits = typeof data.input === "string" && data.input.trim() ? find(siteIndex, data.input) : [];
    const items = hits.slice(0, MAX_HITS).map(({ ref, matchData }) => ({
      id: Number(ref),
      matches: ["title", "text"].map((field) => highlighted(matchData.metadata, field)),
    }));
    postMessage({ type: MESSAGE.result, data: { items, pagination: { total: items.length } } });
  }
});
