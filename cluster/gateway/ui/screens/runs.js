// The runs screen: a search for workflow runs in all queues.

import { screenLayout } from "../components.js";
import { fetchJob, jobDetail } from "../job_detail.js";
import { JobSearch } from "../job_search.js";
import { card } from "../layout.js";

const POLL_MS = 2_000;

export function runs(view) {
  const search = new JobSearch(view, { onlyRuns: true });
  const state = { job: null, run: null, problem: null };

  const load = async (parameters, update, options) => {
    await search.load(options);
    if (parameters.has("job")) Object.assign(update, await fetchJob(parameters, options));
  };

  const draw = () =>
    view.show(
      screenLayout({
        title: "Workflow runs",
        problem: state.problem,
        list: card(search.render(onChange)),
        detail: state.job && jobDetail(view, state, onChange),
      }),
    );

  const refresh = view.poll(POLL_MS, state, load, draw);
  const onChange = () => {
    search.expire();
    refresh();
  };
  view.onNavigate(() => {
    if (String(state.job?.id) !== view.parameters.get("job")) state.job = null;
    draw();
    refresh();
  });
  draw();
}
