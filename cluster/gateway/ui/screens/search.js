// The screens that search all queues: one for all jobs, and one for workflow runs.

import { screenLayout } from "../components.js";
import { fetchJob, jobDetail } from "../job_detail.js";
import { JobSearch } from "../job_search.js";
import { card } from "../layout.js";

const POLL_MS = 2_000;

export const findJobs = (view) => searchScreen(view, "Find jobs", { onlyRuns: false });
export const runs = (view) => searchScreen(view, "Workflow runs", { onlyRuns: true });

function searchScreen(view, title, searchOptions) {
  const search = new JobSearch(view, searchOptions);
  const state = { job: null, run: null, problem: null };

  const load = async (parameters, update, options) => {
    await search.load(options);
    if (parameters.has("job")) Object.assign(update, await fetchJob(parameters, options));
  };

  const draw = () =>
    view.show(
      screenLayout({
        title,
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
