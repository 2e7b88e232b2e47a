// The events of a trace as a tree.

import { h } from "./dom.js";
import { number, short } from "./text.js";

/** Render each event below its cause. `link(event)` is an event's URL. */
export function tree(events, chosen, link) {
  const known = new Set(events.map((event) => event.revision));
  const below = Map.groupBy(events, (event) =>
    known.has(event.causation_id) && event.causation_id !== event.revision
      ? event.causation_id
      : null,
  );
  const branch = (cause) =>
    h(
      "ul",
      { class: cause === null && "tree" },
      below
        .get(cause)
        .map((event) =>
          h(
            "li",
            { key: event.revision },
            h(
              "a",
              { href: link(event), "aria-current": event.revision === chosen && "true" },
              h("span", { class: "quiet" }, number(event.revision)),
              h("span", { class: "breaks" }, event.topic),
              h("span", { class: "quiet breaks" }, short(about(event), 60)),
            ),
            below.has(event.revision) && branch(event.revision),
          ),
        ),
    );
  return below.has(null) && branch(null);
}

function about({ key, data }) {
  return data.handler ?? key ?? data.key ?? "";
}
