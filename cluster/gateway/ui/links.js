// Links to the pages of an event, a handler, a run, a key and a tag.

import { h } from "./dom.js";
import { number } from "./text.js";
import { screenUrl } from "./view.js";

export const eventLink = (event) => h("a", { href: screenUrl("events", { event }) }, number(event));

export const handlerLink = (handler) => h("a", { href: screenUrl("handlers", { handler }) }, handler);

export const runUrl = ({ queue, id }) => screenUrl("runs", { queue, job: id });

export const runLink = (run) => h("a", { href: runUrl(run) }, `${run.name} ${run.id}`);

/** Return null if there is no key. */
export const storyLink = (key) =>
  key ? h("a", { class: "mono", href: screenUrl("story", { key }) }, key) : null;

/** Return null if there are no tags. */
export const tagLinks = (tags) =>
  tags.length ? tags.map((tag, index) => [index > 0 && ", ", storyLink(tag)]) : null;
