"""Why work is stuck, and what to do about it. Pure code, which the CLI uses too.

`doctor`, the dashboard, the metric and the pages of jobs and runs all take their words from here.
Waiting for a signal, an event or a time is healthy, and so is waiting behind other work.
"""

from collections.abc import Iterator, Mapping
from shlex import quote
from typing import Any, Final, NamedTuple

from cluster.core.system.findings import Finding
from cluster.core.system.terminal import count_of
from tremula.jobs.backoff import STUCK

_CHECKS: Final = {"queue": "jobs", "group": "jobs", "handler": "handlers", "schedule": "schedules"}
_SUBJECTS: Final = {"queue": "queue {}", "group": "group {}", "handler": "{}", "schedule": "{}"}


class Report(NamedTuple):
    """The work of one queue, group, handler or schedule that is stuck for one reason."""

    kind: str  # "queue", "group", "handler" or "schedule"
    name: str
    reason: str  # stable, because it is a label of the metric
    amount: int  # of jobs, events, calls, timers or schedules
    detail: str
    remedy: str

    def finding(self) -> Finding:
        subject = _SUBJECTS[self.kind].format(self.name)
        return Finding(_CHECKS[self.kind], "warning", f"{subject}: {self.detail}", self.remedy)

    def describe(self) -> dict[str, str]:
        """Return the fields for the page of one job, run or handler."""
        fields = {"kind": self.kind, "name": self.name, "reason": self.reason}
        return {**fields, "detail": self.finding().detail, "remedy": self.remedy}


def paused_queue(queue: str, jobs: int) -> Report:
    detail = f"it is paused, and jobs wait ({jobs})"
    return Report("queue", queue, "paused", jobs, detail, f"cluster queue resume {quote(queue)}")


def no_worker(queue: str, jobs: int, due: int) -> Report:
    """Only due jobs count toward the alert, because workers may scale to zero until then."""
    detail = f"jobs wait ({jobs}), and it has no worker"
    remedy = (
        f'Start tremula-worker with a module that has @job("{queue}"), or another worker. If a'
        f' function has moved to another queue, give it renamed_from="{queue}/NAME".'
    )
    return Report("queue", queue, "no_worker", due, detail, remedy)


def unstarted_runs(group: str, events: int) -> Report:
    detail = f"no worker starts runs for {count_of(events, 'event')}"
    remedy = (
        f'Start its worker, give the renamed workflow group="{group}", or drop the events:'
        f" cluster group delete {quote(group)} --force"
    )
    return Report("group", group, "unstarted_runs", events, detail, remedy)


def refused_starts(group: str, events: int) -> Report:
    detail = f"{count_of(events, 'event')} started no run, as with an id that is in use"
    return Report("group", group, "dead", events, detail, f"cluster dlq list {quote(group)}")


def disabled_function(queue: str, name: str, jobs: int, handler: str) -> Report:
    detail = f"the handler for jobs called {name} is disabled"
    return Report("queue", queue, "disabled", jobs, detail, f"cluster hook enable {handler}")


def no_function(queue: str, name: str, jobs: int, *, is_on_nodes: bool) -> Report:
    lack = "no node has a handler" if is_on_nodes else "no worker has a function"
    remedy = (
        f'Deploy it again, give its successor renamed_from="{queue}/{name}", or cancel'
        f" {count_of(jobs, 'job')} without cleanup: cluster job cancel {quote(queue)}"
        f" --name {quote(name)} --grace 0s"
    )
    return Report("queue", queue, "no_function", jobs, f"{lack} for jobs called {name}", remedy)


def no_grant(queue: str, name: str, job_id: int, action: str) -> Report:
    detail = f"no worker may read the event behind jobs called {name}, such as job {job_id}"
    remedy = (
        f"Give a worker the grant {action} for that event, or cancel the job:"
        f" cluster job cancel {quote(queue)} {job_id} --grace 0s"
    )
    return Report("queue", queue, "no_grant", 1, detail, remedy)


def dead_jobs(queue: str, jobs: int) -> Report:
    detail = count_of(jobs, "dead letter")
    return Report("queue", queue, "dead", jobs, detail, f"cluster dlq list {quote(queue)}")


def not_stopping(queue: str, job_ids: list[int]) -> Report:
    ids = ", ".join(map(str, job_ids))
    detail = f"jobs are stuck after their timeout, and keep their keys: {ids}"
    remedy = "Restart their worker. Unlike client.work, `tremula-worker` can end such jobs."
    return Report("queue", queue, "not_stopping", len(job_ids), detail, remedy)


def paused_runs(queue: str, job_ids: list[int]) -> Report:
    """`job_ids` has all of them, in order."""
    detail = (
        f"{count_of(len(job_ids), 'run')} paused instead of timing out, because retention has"
        f" removed events that a wait may have needed. The first is job {job_ids[0]}"
    )
    remedy = (
        "If its event had come, publish it again. Otherwise let the wait time out:"
        f" cluster job retry {quote(queue)} {job_ids[0]}"
    )
    return Report("queue", queue, "paused_runs", len(job_ids), detail, remedy)


def missed_calls(handler: str, runs: list[tuple[str, int]]) -> Report:
    """`runs` has the queue and the job of each caller."""
    queue, job_id = runs[0]
    detail = (
        f"it has passed over {count_of(len(runs), 'call')}, whose runs wait for their timeout."
        f" The first is job {job_id} of queue {queue}"
    )
    remedy = f"Cancel each, so that it can compensate: cluster job cancel {quote(queue)} {job_id}"
    return Report("handler", handler, "missed_calls", len(runs), detail, remedy)


def paused_schedule(name: str, failures: int) -> Report:
    detail = f"it is paused after {count_of(failures, 'failure')}"
    remedy = f"`cluster schedule show` has the error. Then: cluster schedule resume {quote(name)}"
    return Report("schedule", name, "paused", 1, detail, remedy)


def of_handler(row: Mapping[str, Any]) -> Iterator[Report]:
    """Yield the reports for a row of `hooks.list`."""
    name = row["handler"]
    if cause := _handler_cause(row):
        reason, detail, remedy = cause
        yield Report("handler", name, reason, row.get("lag", 0), detail, remedy)
    for wait in row.get("long_waits", ()):
        if wait["reason"] == STUCK:
            yield _failing(name, wait["keys"], wait["revision"])
    if timers := row.get("stuck_timers"):
        remedy = f"cluster hook timers {name} --stuck"
        yield Report("handler", name, "timers", timers, stuck_timers_text(row), remedy)


def _failing(name: str, keys: int, revision: int) -> Report:
    detail = f"events keep failing, and hold {count_of(keys, 'key')} (oldest: event {revision})"
    remedy = (
        f"`cluster hook explain {revision}` has the error. Fix its cause, and deploy or run"
        f" `cluster hook retry {name}`. Or make it a dead letter: cluster hook give-up {name}"
        f" {revision}"
    )
    return Report("handler", name, "failing", keys, detail, remedy)


def _handler_cause(row: Mapping[str, Any]) -> tuple[str, str, str] | None:
    """Return why a handler gets no events, with the detail and the remedy."""
    name = row["handler"]
    if row["problem"] or "renamed_to" in row:  # the first has its own report
        return None
    if row["state"] == "removed":
        remedy = f"Let a node have it again{_or_forget(row)}"
        return "no_function", "no node has it any more", remedy
    if lacks_worker(row):
        detail = f"no worker of {row['owner']} runs it, so its events wait"
        remedy = f"Start its worker{_or_forget(row)}"
        return "no_worker", detail, remedy
    if row["state"] == "enabled" and not row["members"] and not row.get("on_demand"):
        return "no_worker", "no node runs it", "cluster hook list"
    if row["state"].startswith("disabled") and row["lag"]:
        return "disabled", "it is disabled, so its events wait", f"cluster hook enable {name}"
    if row["state"] == "paused" and row["lag"] and not row.get("queue"):  # a queue has its own
        nodes = [f"@{node}" for node in row["nodes"]] if row["scope"] == "node" else []
        commands = "; ".join(f"cluster group resume hook.{name}{each}" for each in nodes or [""])
        remedy = f"{commands}, or after a restore: cluster backup resume"
        return "paused", "it is paused, so its events wait", remedy
    return None


def _or_forget(row: Mapping[str, Any]) -> str:
    name = row["handler"]
    if not row.get("lag"):
        return f", or remove it: cluster hook forget {name}"
    return (
        f" until its events are handled. A successor takes them over only if it has"
        f' renamed_from="{name}" from its first start. To drop them and end its calls:'
        f" cluster hook forget {name} --force"
    )


def lacks_worker(row: Mapping[str, Any]) -> bool:
    """Return whether a handler's events wait because none of its workers runs."""
    is_wanted = row["state"] == "enabled" and "renamed_to" not in row
    return is_wanted and "owner" in row and not row["members"]


def stuck_timers_text(row: Mapping[str, Any]) -> str:
    return f"{count_of(row['stuck_timers'], 'timer')} cannot run"
