"""Start the children of a run, and return their results.

Children are jobs or other workflows. All children of one call share an entry in the run's journal,
which counts how many have started. They are submitted in pages, so `start` is called until
`is_registered`, and can continue after a crash. The cluster ends the entry when all have ended.
"""

from typing import Any, Final

from tremula.effects import Effect
from tremula.events.event import ERASED_TEXT
from tremula.limits.workflows import CHILDREN_STARTED_MAX
from tremula.values import zoned_json
from tremula.workflows import fingerprints
from tremula.workflows.calls import JournaledCall
from tremula.workflows.entries import COMPLETED, WAITING, ReplayEntry
from tremula.workflows.journal import Journal
from tremula.workflows.types import StepFailed

PAGE_BYTES: Final = 512 * 1024  # of the children in one request, unless the first is larger


class ChildrenCall(JournaledCall):
    """A call of `run.map` or `run.gather`."""

    has_side_effects = True

    def __init__(
        self,
        journal: Journal,
        name: str,
        jobs: list[Effect],
        result_type: Any,
        *,
        return_exceptions: bool = False,
    ) -> None:
        if any(map(_is_debounced, jobs)):
            raise ValueError("a child cannot be debounced: pass function.using(debounce=None)")
        super().__init__(journal, name, "children", fingerprints.of_children(jobs))
        self.jobs = jobs
        self._result_type = result_type
        self._return_exceptions = return_exceptions

    @property
    def can_fail_unattended(self) -> bool:
        is_waiting = self.entry is not None and self.entry.state == WAITING
        return is_waiting and not self._return_exceptions

    def is_registered(self, entry: ReplayEntry) -> bool:
        return entry.children is not None and entry.children["started"] == entry.children["total"]

    async def start(self) -> None:
        """Start the next page of children."""
        entry = self.entry
        started = entry.children["started"] if entry is not None and entry.children else 0
        page = _fit_into_request(self.jobs[started : started + CHILDREN_STARTED_MAX])
        total = len(self.jobs)
        units = self.attempt.units(page)
        entry = await self.record("workflow.spawn", units, self.name, started, total)
        entry.children = {"started": started + len(page), "total": total}
        if entry.state != WAITING:
            await self.journal.reload(self.name)

    async def result(self, entry: ReplayEntry) -> Any:
        if entry.children is None:  # none has started
            raise StepFailed(self.name, entry.error or "")
        children = await self._read_children(entry.number, entry.children["total"])
        results = [self._result_of(child) for child in children]
        if not self._return_exceptions:
            for result in results:
                if isinstance(result, StepFailed):
                    raise result
        return results

    async def _read_children(self, number: int, total: int) -> list[Any]:
        attempt = self.attempt
        children: list[Any] = []
        while len(children) < total:
            after = children[-1]["id"] if children else 0
            page = await attempt.read(
                "workflow.children", attempt.queue, attempt.job_id, number, after
            )
            if not page:
                raise attempt.give_up("another worker has restarted the run")
            children += page
        return children

    def _result_of(self, child: dict[str, Any]) -> Any:
        label = f"job {child['id']}"
        error = child["error"]
        if child["state"] != COMPLETED:
            reason = f": {error}" if error else ""
            return StepFailed(self.name, f"{label} is {child['state']}{reason}")
        if error == ERASED_TEXT:
            raise self.attempt.give_up(f"the result of {label} was erased")
        if error is not None:
            reason = f"the result of {label} needs the grant jobs.read for its queue"
            raise self.attempt.give_up(reason)
        if not isinstance(child["result"], str):
            return child["result"]
        return self.decode(
            f"the result of {label}", zoned_json.loads(child["result"]), self._result_type
        )


class ChildCall(ChildrenCall):
    """A call of `run.child`."""

    async def result(self, entry: ReplayEntry) -> Any:
        results = await super().result(entry)
        return results[0]


def _fit_into_request(jobs: list[Effect]) -> list[Effect]:
    size = 0
    for position, job in enumerate(jobs):
        size += job.size_bytes
        if position and size > PAGE_BYTES:
            return jobs[:position]
    return jobs


def _is_debounced(job: Effect) -> bool:
    options = job.arguments[-1]
    return isinstance(options, dict) and "debounce_ms" in options
