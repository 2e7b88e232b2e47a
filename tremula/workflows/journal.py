"""A worker's copy of a run's journal during one attempt, and the decision to suspend the run.

Only what the journal records may reach the function as an ordinary exception. Anything else, such
as a lost lease, unwinds it with `Suspended`: a replay would not take the same `except` branch.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, TypeVar

from tremula.effects import Effect
from tremula.errors import Forbidden, LimitExceeded, Malformed, Rejected, TremulaError, Vetoed
from tremula.handlers.exceptions import GiveUp, Refused, Snooze
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import NAME_BYTES_MAX, REDELIVERY_DELAY_MS_MAX
from tremula.tasks.callables import errors_in
from tremula.values import typed_json
from tremula.workflows.runtimes import Runtime
from tremula.workflows.types import CURRENT_STEP, On, RunCancelled, StepFailed, Suspended

T = TypeVar("T")
Entry = dict[str, Any]  # a `JournalEntry`; only some of its fields if this attempt wrote it

REFUSALS: Final = (Forbidden, LimitExceeded, Malformed, Rejected, Vetoed)
"""Errors about the content of a request, as opposed to the state of the cluster."""
QUIET_ROUNDS: Final = 16  # of the event loop, in which another task may still start a step
POLL_S: Final = 0.02  # how often a waiting task checks whether other tasks' steps have ended
REFRESH_S: Final = 0.5  # and whether its own wait has ended in the meantime
_COUNT_BYTES: Final = 8  # of a name, reserved for "#2"


class Journal:
    """The entries of a run by name."""

    look_ahead: Callable[[Journal, set[str]], Awaitable[bool | None]]  # see dry_run.py

    def __init__(
        self, runtime: Runtime, queue: str, job_id: int, token: int, traceparent: str | None
    ) -> None:
        self.runtime = runtime
        self.queue = queue
        self.job_id = job_id
        self.traceparent = traceparent
        self.entries: dict[str, Entry] = {}
        self.since = job_id  # the revision after which waits see events
        self.cursors: dict[On, int] = {}  # the same for sources that a wait has consumed
        self.outcome: Exception | None = None  # for the worker, once the function has unwound
        self.unawaited: dict[str, None] = {}
        self._lease = [QUEUE_PREFIX + queue, job_id, token]
        self._uses: dict[str, tuple[int, object]] = {}  # the count and the task of each name
        self._active = 0  # operations that are not waiting
        self._started = 0
        self.before_cancellation: set[str] | None = None  # entries to replay before it is raised

    async def begin(self, begun: Any = None) -> None:
        """Load the journal. `begun` is the result of `workflow.begin`, if the fetch included it."""
        begun = begun or await self.send("workflow.begin")
        self.unique_key, length, self.restarts, self.is_cancelled, self.submitted_ms = begun[:5]
        if length:
            await self.load()
        states = [entry["state"] for entry in self.entries.values()]
        if "cancelled" in states:
            self.before_cancellation = {*[*self.entries][: states.index("cancelled")]} - {
                "#restart"
            }
        if restart := self.entries.get("#restart"):
            self.since = restart["revision"]
            self.cursors = {On(*source[:3]): source[3] for source in restart["sources"]}

    async def load(self, after: int = 0, limit: int | None = None) -> None:
        """Read entries from the cluster."""
        while True:
            page = await self.read("workflow.show", self.queue, self.job_id, after, limit)
            self.entries.update((entry["name"], entry) for entry in page["entries"])
            if limit or not page["more"]:
                return
            after = page["entries"][-1]["number"]

    async def send(self, request: str, *args: Any) -> Any:
        """Send a request with the job's fencing token."""
        return await self.read(request, *self._lease, *args)

    async def read(self, request: str, *args: Any) -> Any:
        """Send a request. Raises one of REFUSALS, or Suspended."""
        self.check()
        try:
            return await self.runtime.request(request, list(args))
        except TremulaError as error:
            reason = error.reason if isinstance(error, Rejected) else None
            if reason == "fenced":
                raise self.stop(Snooze()) from None
            if reason == "journal_full":
                raise self.stop(GiveUp(error.message())) from None
            if isinstance(error, REFUSALS):
                raise
            raise self.stop(error) from None

    def units(self, effects: list[Effect], traceparent: str | None = None) -> list[Any]:
        """Return effects in the form that requests take."""
        traced = filter(None, [traceparent or self.traceparent])
        return [[self.job_id, [each.to_wire() for each in effects], *traced]] if effects else []

    def stop(self, outcome: Exception) -> Suspended:
        """End the attempt as if it had raised `outcome`. The caller raises the result."""
        if isinstance(outcome, GiveUp):
            outcome = Refused(str(outcome) or "the workflow gave up")
        self.outcome = self.outcome or outcome
        return Suspended()

    def check(self) -> None:
        if self.outcome is not None:
            raise Suspended

    def operation(
        self, name: str, kind: str, perform: Callable[[str], Awaitable[T]]
    ) -> Coroutine[Any, Any, T]:
        """Number a name now, in the order of the calls, and perform the operation when awaited."""
        self.check()
        for error in errors_in(sys.exception()):
            if not isinstance(error, Exception | RunCancelled):
                raise error  # the worker is stopping, which a `finally` must not take for the end
        if CURRENT_STEP.get() is not None:
            raise GiveUp("a step cannot use the run: move the call to the workflow function")
        size_max = NAME_BYTES_MAX - _COUNT_BYTES
        if not (isinstance(name, str) and 0 < len(name.encode()) <= size_max and "#" not in name):
            raise self.stop(GiveUp(f'expected a name of 1 to {size_max} bytes, no "#": {name!r}'))
        task = self.runtime.task()
        count, owner = self._uses.get(name, (0, task))
        if owner is not task:  # a replay could number them in another order
            raise self.stop(GiveUp(f'two tasks use the name "{name}": give each its own names'))
        self._uses[name] = count + 1, task
        name = f"{name}#{count + 1}" if count else name
        if (recorded := self.entries.get(name, {}).get("kind", kind)) != kind:
            problem = f'"{name}" is of kind {recorded} in the journal, and {kind} in the code'
            raise self.stop(GiveUp(f"{problem}: rename it, then retry the run"))
        self.unawaited[name] = None
        return self._perform(name, kind, perform)

    async def _perform(self, name: str, kind: str, perform: Callable[[str], Awaitable[T]]) -> T:
        del self.unawaited[name]
        self._active += 1
        self._started += 1
        try:
            if self.before_cancellation is not None:
                await self._check_cancellation(name, kind, self.before_cancellation)
            return await perform(name)
        except REFUSALS as error:
            raise self.stop(GiveUp(f'"{name}" was refused: {error.message()}')) from None
        finally:
            self._active -= 1

    async def _check_cancellation(self, name: str, kind: str, missing: set[str]) -> None:
        """Raise RunCancelled from a new call if a deploy has removed the interrupted one."""
        missing.discard(name)
        if name in self.entries or sys.exception():
            return
        is_ahead = bool(missing) and await self.look_ahead(self, missing)
        if is_ahead is False or (is_ahead is None and kind in ("wait", "sleep")):
            self.before_cancellation = None
            raise RunCancelled

    def state_of(self, name: str) -> str:
        return str(self.entries[name]["state"]) if name in self.entries else "ready"

    async def settled(self, name: str) -> Entry:
        """Return an entry once it has stopped waiting, or raise its cancellation.

        Suspends the run as soon as all of its tasks wait.
        """
        runtime, quiet = self.runtime, 0
        refresh_at = runtime.now() + REFRESH_S
        while (entry := self.entries[name])["state"] == "waiting":
            self.check()
            if quiet == QUIET_ROUNDS or not runtime.is_concurrent:
                raise self.stop(Snooze(delay_ms=REDELIVERY_DELAY_MS_MAX))
            started = self._started
            self._active -= 1
            try:
                await runtime.sleep(POLL_S if self._active else 0)
                quiet = 0 if self._active or started != self._started else quiet + 1
                if self._active and runtime.now() >= refresh_at:
                    await self.load(entry["number"] - 1, 1)
                    refresh_at = runtime.now() + REFRESH_S
            finally:
                self._active += 1
        self._started += 1  # this task may go on to another step
        if entry["state"] == "cancelled":
            self.is_cancelled, self.before_cancellation = False, None
            raise RunCancelled
        if entry["state"] == "failed" and not entry.get("children"):
            raise StepFailed(name, entry["error"])
        return entry

    def decode(self, what: str, data: Any, hint: Any) -> Any:
        """Convert stored data to its type. A mismatch keeps the run for a corrected deploy."""
        try:
            return typed_json.decode(data, hint)
        except Exception as error:
            raise self.stop(GiveUp(f"{what} does not fit its annotation: {error}")) from None
