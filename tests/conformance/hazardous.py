"""A hook and a job with a hazard each. As a program, it runs them in its own process."""

import sys

from tremula import Change, HookContext, JobContext, hook, job, open_client


@hook(keys="users/")
def complete(context: HookContext, change: Change[dict]) -> None:
    if change.new is not None and "plan" not in change.new:
        context.store.put(change.key, {**change.new, "plan": "free"})


@job("chores", max_attempts=1)
def clear(job: JobContext) -> None:
    job.store.put("before", 1)
    job.store.put("cleared", None)


@hook("unused")
def optional(context: HookContext, payload: dict | None = None) -> None:
    """Its declaration causes a warning that is no hazard."""


if __name__ == "__main__":
    with open_client() as client, client.hook_worker(sys.modules[__name__]):
        client.work("chores", clear)
