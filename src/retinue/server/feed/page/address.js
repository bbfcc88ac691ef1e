// @ts-check
// The place in the data view, as the page's address keeps it: `#data&db=1&prefix=user:&key=user:1`.
// The prefix and the key are written as they are typed.

import { keyOf, typedOf } from "./keys.js";

/** @import { Key } from "./reports.js" */
/** @typedef {{ db: number | null, prefix: string, key: Key | null }} Place What the user has not chosen is null. */

const DATABASES = 16;
/** A node cuts a very long key, and adds its place in the table. */
const CUT_KEY = /^((?:[^\\]|\\[\\x])*)\\#([0-9a-f]{8})$/;

/** @returns {Place | null} null if the address is not that of the data view */
export function placeInAddress() {
  if (!/^#data\b/.test(location.hash)) return null;
  const fields = new URLSearchParams(location.hash.slice(1));
  /** @param {string} name */
  const database = (name) => {
    const text = fields.get(name) ?? "";
    return /^\d+$/.test(text) && Number(text) < DATABASES ? Number(text) : null;
  };
  const [db, key] = [database("db"), fields.get("key")];
  const place = fields.has("keyplace") ? `\\#${fields.get("keyplace")}` : "";
  return {
    db,
    prefix: fields.get("prefix") ?? "",
    key: key === null ? null : { db: database("keydb") ?? db ?? 0, key: keyOf(key) + place },
  };
}

/** @param {Place} place */
export function keepInAddress({ db, prefix, key }) {
  const fields = new URLSearchParams();
  if (db !== null) fields.set("db", String(db));
  if (prefix) fields.set("prefix", prefix);
  const [, beginning, place] = CUT_KEY.exec(key?.key ?? "") ?? [];
  if (key) fields.set("key", typedOf(beginning ?? key.key));
  if (place) fields.set("keyplace", place);
  if (key && key.db !== (db ?? 0)) fields.set("keydb", String(key.db));
  const query = String(fields).replaceAll("%3A", ":").replaceAll("%2F", "/");
  history.replaceState(null, "", query ? `#data&${query}` : "#data");
}
