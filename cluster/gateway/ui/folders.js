// Keys as a tree. The store has no folders, so a prefix up to the next "/" is shown as one. Its
// content is skipped, so a million keys below it cost one request.

import { get } from "./api.js";

const PAGE = 200;
const MOST = 300; // rows
const OFTEN = 3; // requests
const LAST = "\u{10ffff}"; // after every other character

/**
 * List a prefix: {rows: [{folder} or {key, ...}], after, isLong}. `after` is where the next page
 * starts. `isLong` means that it took too many requests to be polled.
 */
export async function level(prefix, after, options) {
  const rows = [];
  let place = after;
  for (let requests = 1; ; requests += 1) {
    const isLong = requests > OFTEN;
    const page = await get("/kv", { prefix, after: place, limit: PAGE, keys_only: true }, options);
    for (const each of page.keys) {
      const end = each.key.indexOf("/", prefix.length) + 1;
      const folder = end ? each.key.slice(0, end) : null;
      place = folder === null ? each.key : folder + LAST;
      if (folder === null) rows.push(each);
      else if (rows.at(-1)?.folder !== folder) rows.push({ folder });
    }
    if (!page.more) return { rows, after: null, isLong };
    if (rows.length >= MOST) return { rows, after: place, isLong };
  }
}
