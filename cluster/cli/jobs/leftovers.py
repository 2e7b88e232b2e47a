"""Say why a command has left jobs as they were, and what continues below dead runs."""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any, Final

import typer

from cluster.cli.console.output import Output
from tremula.client import TrioClient
from tremula.errors import Overloaded, Timeout
from tremula.jobs.previews import TIMEOUT_MS, explain_cancel, explain_retry
from tremula.limits.events import JOBS_CHANGED_MAX

NAMED_MAX: Final = 10  # jobs in one note

Children = Annotated[
    bool,
    typer.Option("--children", help="Also cancel the children and calls of dead runs."),
]
_REASONS: Final = {
    "unknown": "not in this queue, or no longer kept",
    "cancelling": "already being cancelled",
    "cancelled": "already cancelled",
    "completed": "already completed",
    "running": "running already",
    "ready": "ready already, and waiting for a worker",
    "held": "held by a key or a limit; see `cluster job show`",
    "dead": "dead, and still available for a retry; `cluster dlq purge` deletes it",
}


class Leftovers:
    """The state of the jobs of one command, read just before it changes them."""

    def __init__(self, client: TrioClient, queue: str) -> None:
        self._client = client
        self._queue = queue
        self._states: dict[str, list[int]] = {}
        self._lists: dict[str, dict[Any, None]] = {
            name: {} for name in ("runs", "needs_force", "paused_queues", "calls_of")
        }
        self._orphans: dict[int, Mapping[str, Any]] = {}
        self._has_more = False

    @property
    def dead(self) -> set[int]:
        """The jobs that were dead."""
        return set(self._states.get("dead", ()))

    async def read(self, ids: Sequence[int]) -> None:
        """Add the state of some jobs. If a node cannot provide it, the command continues."""
        with suppress(Overloaded, Timeout):
            for first in range(0, len(ids), JOBS_CHANGED_MAX):
                part = ids[first : first + JOBS_CHANGED_MAX]
                found = await self._client.queue(self._queue).preview(
                    part, timeout=f"{TIMEOUT_MS}ms"
                )
                below = found["continuing"]
                for state, each in found["states"].items():
                    self._states.setdefault(state, []).extend(each)
                for name, known in self._lists.items():
                    known.update(dict.fromkeys({**found, **below}[name]))
                self._orphans |= {job["id"]: job for job in below["jobs"]}
                self._has_more |= below["more"]

    def print_cancel(self, out: Output, done: int, *, children: bool, is_forced: bool) -> None:
        """Print the result of a cancellation."""
        fields = explain_cancel(self._preview(), children=children)
        out.print_result(f"{done} cancelled", {"queue": self._queue, "cancelled": done, **fields})
        _note_unchanged(out, fields)
        stopping = self._states.get("running", [])
        if not is_forced:  # a waiting run cleans up first
            waiting = (self._states.get(state, []) for state in ("scheduled", "ready", "held"))
            runs = self._lists["runs"]
            stopping = stopping + [each for ids in waiting for each in ids if each in runs]
        if stopping:
            out.note(f"{_jobs(stopping)}: not stopped yet; `cluster job wait` waits for the end")
        work = self._describe(self._orphans.values(), self._lists["calls_of"])
        if work and children:
            out.note(f"cancelled below dead runs: {work}")
        elif work:
            out.note(f"continuing below dead runs: {work}", style="yellow")
            out.note("repeat the command with --children to cancel them")

    def print_retry(self, out: Output, done: int, *, force: bool = False) -> None:
        """Print the result of a retry."""
        fields = explain_retry(self._preview(), force=force)
        out.print_result(f"{done} ready to run", {"queue": self._queue, "retried": done, **fields})
        _note_unchanged(out, fields)
        if ids := fields.get("needs_force"):
            out.note(
                f"{_jobs(ids)}: cleaned up after the failure, and will be dead again;"
                " `cluster workflow retry --force` continues anyway",
                style="yellow",
            )
        for queue in fields.get("paused_queues", ()):
            out.note(f"{queue} is paused: run `cluster queue resume {queue}`", style="yellow")

    def print_deletion(self, out: Output, deleted: Collection[int]) -> None:
        """Name the work below deleted jobs. Deleting a run cancels only its own children."""
        orphans = [job for job in self._orphans.values() if job["id"] not in deleted]
        calls = self._lists["calls_of"]
        if work := self._describe(
            [job for job in orphans if job["parent"] in deleted], [r for r in calls if r in deleted]
        ):
            out.note(f"cancelled with their runs: {work}")
        if work := self._describe(
            [job for job in orphans if job["parent"] not in deleted],
            [run for run in calls if run not in deleted],
        ):
            out.note(f"continuing below dead runs: {work}", style="yellow")
            out.note("`cluster workflow cancel QUEUE RUN --children` cancels them")

    def _preview(self) -> dict[str, Any]:
        lists = {name: [*each] for name, each in self._lists.items()}
        below = {"jobs": [*self._orphans.values()], "calls_of": lists["calls_of"]}
        return {**lists, "states": self._states, "continuing": {**below, "more": self._has_more}}

    def _describe(self, jobs: Collection[Mapping[str, Any]], calls_of: Collection[int]) -> str:
        items = ["job {id} {queue}/{name} (of run {parent})".format_map(job) for job in jobs]
        items += [f"a call to a hook (of run {run})" for run in calls_of]
        return _listed(items, has_more=self._has_more and bool(items))


def _note_unchanged(out: Output, fields: Mapping[str, Any]) -> None:
    for state, ids in fields.get("unchanged", {}).items():
        out.note(f"{_jobs(ids)}: {_REASONS.get(state, state)}")


def _jobs(ids: Sequence[int]) -> str:
    return f"{'job' if len(ids) == 1 else 'jobs'} {_listed([*map(str, ids)])}"


def _listed(items: Sequence[str], *, has_more: bool = False) -> str:
    text, rest = ", ".join(items[:NAMED_MAX]), max(0, len(items) - NAMED_MAX)
    if has_more:
        return f"{text} and more"
    return f"{text} and {rest:,} more" if rest else text
