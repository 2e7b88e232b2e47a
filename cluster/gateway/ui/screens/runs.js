// The runs screen: a search for workflow runs in all queues, or the page of one run.

import { errorAlert, screenLayout } from "../components.js";
import { h } from "../dom.js";
import { JobSearch } from "../job_search.js";
import { card, remark } from "../layout.js";
import { RunPage } from "../run_page.js";

const POLL_MS = 2_000;

export function runs(view) {
  const search = new JobSearch(view, { onlyRuns: true });
  const state = { problem: null };
  let page = null;

  const draw = () => {
    const { problem } = state;
    if (!page) {
      const list = card(search.render(onChange));
      return view.show(screenLayout({ title: "Workflow runs", problem, list }));
    }
    const listUrl = view.link({ queue: null, job: null, only: null, children: null });
    view.show(
      h("a", { key: "back", class: "close", href: listUrl }, "← Workflow runs"),
      problem && errorAlert(problem),
      page.render() ?? (!problem && remark("Loading …")),
    );
  };

  const onChange = () => {
    search.expire();
    page?.expire();
    refresh();
  };

  const select = () => {
    const id = view.parameters.get("job");
    if (id === (page?.id ?? null)) return;
    if (page) page.close();
    page = id && new RunPage(view, { draw, onChange });
    state.problem = null;
    scrollTo(0, 0);
  };

  select();
  view.onLeave(() => page && page.close());
  const refresh = view.poll(POLL_MS, state, (_, __, options) => (page || search).load(options), draw);
  view.onNavigate(() => {
    select();
    draw();
    refresh();
  });
  draw();
}
