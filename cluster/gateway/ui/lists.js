// Paging and search for lists. The page and the search text are in the URL.

import { get, getAll } from "./api.js";
import { emptyState } from "./components.js";
import { h } from "./dom.js";
import { spacer } from "./layout.js";
import { isGranted, scopes } from "./identity.js";
import { number } from "./text.js";

const PAGE_SIZE = 50;
const SKIPPED_STATUSES = [403, 404]; // a grant may name something that does not exist
const previousPages = new Map(); // a page -> the cursor of the page from which it was reached

/**
 * A list that is shown one page at a time. A page is {rows, hasMore, total}, where the total is
 * known only if all rows are loaded.
 */
export class PagedList {
  #view;
  #noun;
  #keyOf;
  #prefix;

  /** `noun` is plural. `prefix` separates the URL parameters of several lists on a screen. */
  constructor(view, noun, keyOf, prefix = "") {
    this.#view = view;
    this.#noun = noun;
    this.#keyOf = keyOf;
    this.#prefix = prefix;
  }

  get search() {
    return this.#view.parameters.get(`${this.#prefix}search`) ?? "";
  }

  /** The key of the last row of the previous page, or undefined. */
  get after() {
    return this.#view.parameters.get(`${this.#prefix}after`) ?? undefined;
  }

  /** The URL parameters that show the first page without a search. */
  get cleared() {
    return { [`${this.#prefix}search`]: null, [`${this.#prefix}after`]: null };
  }

  /** Whether one of the texts contains the search text. */
  matches(...texts) {
    return texts.join("\n").toLowerCase().includes(this.search.toLowerCase());
  }

  /**
   * Fetch the current page. `query` overrides the default parameters, `cursor` names the one that
   * continues after a row, and `keep` filters rows in the browser.
   */
  async fetch(url, options, { query, cursor = "after", keep } = {}) {
    const rows = await getAll(
      url,
      (last) => ({ [cursor]: this.#keyOf(last) }),
      { [cursor]: this.after, search: this.search, limit: PAGE_SIZE + 1, ...query },
      { ...options, keep, maxRows: PAGE_SIZE + 1 },
    );
    return { rows: rows.slice(0, PAGE_SIZE), hasMore: rows.length > PAGE_SIZE };
  }

  /**
   * Build the page for a user who may not list, from the names in the grants of `action` and the
   * name that was searched for. `rowPath(name)` is the path of one row.
   */
  async fetchGranted(action, rowPath, options, moreNames = []) {
    const granted = scopes(action);
    const names = new Set([...granted.filter((name) => !name.endsWith("*")), ...moreNames]);
    if (this.search && isGranted(`${action}:${this.search}`)) names.add(this.search);
    const page = this.slice([...names].sort(), (name) => [name], String);
    const requests = page.rows.map((name) =>
      get(rowPath(name), {}, options).catch((problem) => {
        if (!SKIPPED_STATUSES.includes(problem.status)) throw problem;
        return null;
      }),
    );
    return {
      rows: (await Promise.all(requests)).filter((row) => row !== null),
      hasMore: page.hasMore,
      unlisted: granted.filter((name) => name.endsWith("*")),
    };
  }

  /** Cut the current page from all rows. `textsOf(row)` are the texts to search, if any. */
  slice(all, textsOf, keyOf = this.#keyOf) {
    const rows = this.search && textsOf ? all.filter((row) => this.matches(...textsOf(row))) : all;
    const first = rows.findIndex((row) => String(keyOf(row)) === this.after) + 1;
    const end = first + PAGE_SIZE;
    return { rows: rows.slice(first, end), hasMore: end < rows.length, first, total: rows.length };
  }

  /** Render the search form, the page as `table(rows)` or else `empty`, and the page links. */
  render(page, { hint, table, empty }) {
    const isPartial = this.search || this.after !== undefined || page.unlisted?.length > 0;
    if (!page.rows.length && !isPartial) return empty;
    return [
      this.searchForm(hint),
      page.rows.length
        ? table(page.rows)
        : emptyState(this.search ? `No ${this.#noun} match "${this.search}".` : "Nothing to show."),
      page.unlisted?.length > 0 &&
        h(
          "p",
          { class: "quiet breaks" },
          `This token may not list the ${this.#noun} of ${page.unlisted.join(", ")}. Search for an exact name to show one.`,
        ),
      this.pageLinks(page),
    ];
  }

  /** Render the search form. `hint` says what is searched. */
  searchForm(hint = "Name") {
    const onSubmit = (event) => {
      event.preventDefault();
      const text = new FormData(event.target).get("search").trim();
      this.#view.navigate({ ...this.cleared, [`${this.#prefix}search`]: text });
    };
    return h(
      "form",
      { key: `search ${this.#prefix}`, class: "row", role: "search", onsubmit: onSubmit },
      h("input", {
        type: "search",
        name: "search",
        "aria-label": `Search ${this.#noun}`,
        placeholder: hint,
        value: this.search,
        oninput: ({ target }) => target.value || target.form.requestSubmit(),
        maxlength: 200,
        autocomplete: "off",
        spellcheck: "false",
      }),
      h("button", { "aria-label": `Search the ${this.#noun}` }, "Search"),
    );
  }

  /** Render the position in the list and the links to other pages, unless there is only one. */
  pageLinks({ rows, hasMore, first, total }) {
    const isFirst = this.after === undefined;
    if (isFirst && !hasMore) return null;
    const url = (after) => this.#view.link({ [`${this.#prefix}after`]: after });
    const id = (after) => [this.#view.name, this.#prefix, this.search, after].join("\n");
    const link = (text, after) => {
      const onclick = ({ target }) => {
        if (text === "Next") previousPages.set(id(after), this.after);
        target.parentNode.previousElementSibling.scrollIntoView(); // the top of the rows
      };
      const label = `${text} ${this.#noun}`;
      return h(
        "a",
        { key: text, class: "button", href: url(after), "aria-label": label, onclick },
        text,
      );
    };
    const next = hasMore && rows.length > 0 && this.#keyOf(rows.at(-1));
    const position =
      total === undefined
        ? `${number(rows.length)} shown${hasMore ? ", more follow" : ", end of the list"}`
        : `${number(first + 1)} to ${number(first + rows.length)} of ${number(total)}`;
    return h(
      "div",
      { key: `pages ${this.#prefix}`, class: "row" },
      h("span", { class: "quiet" }, position),
      spacer(),
      !isFirst && link("First", null),
      previousPages.has(id(this.after)) && link("Previous", previousPages.get(id(this.after))),
      next !== false && link("Next", next),
    );
  }
}
