"""The common base of a workflow function's calls: steps, waits, children and calls to hooks.

The journal is the cluster's record of a run. `Execution` calls `start` until the call's entry there
has an outcome, and then `result`. In a replay the entry already has one, so only `result` runs.
"""

import sys
from abc import ABC, abstractmethod
from math import inf
from typing import Any

from tremula.values import typed_json
from tremula.workflows.attempt import REFUSALS
from tremula.workflows.entries import ReplayEntry
from tremula.workflows.journal import Journal
from tremula.workflows.runtimes.base import RunningStep
from tremula.workflows.types import StepFailed


class JournaledCall(ABC):
    """One call of a method of the run. It corresponds to one entry of the journal."""

    has_side_effects = False
    is_harmless = False  # as cleanup, it undoes nothing
    declared_error: Exception | None = None  # that it has raised as its outcome

    def __init__(self, journal: Journal, name: str, kind: str, fingerprint: int = 0) -> None:
        self.journal = journal
        self.attempt = journal.attempt
        self.name = name  # with its count, if the name is repeated
        self.kind = kind
        self.fingerprint = fingerprint  # a checksum of its arguments
        self.handled_error = sys.exception()  # if it was made in `except` or `finally`
        self.inherited_error: BaseException | None = None  # if its task was started there
        self.is_cleanup = self.handled_error is not None
        self.unstarted_entry: ReplayEntry | None = None  # this and the next: see cleanups.py
        self.swallowed: list[int] = []
        self.task: Any = None  # that awaits it
        self.is_in_branch = False  # that task is not the function's own
        self.is_cancellable = False  # a cancellation of the run discards what it is recording
        self.running: RunningStep | None = None
        self.started_at: float | None = None  # of a step's attempt that is not recorded yet
        self.hold_until = -inf  # before this time, its wait does not suspend the run

    @property
    def entry(self) -> ReplayEntry | None:
        return self.journal.entries.get(self.name)

    @property
    def needs_other_process(self) -> bool:
        """Whether it must not start here, because sync code was interrupted in this process."""
        return False

    @property
    def can_fail_unattended(self) -> bool:
        """Whether its work continues in a dead run, and a failure of that work would be raised."""
        return False

    def is_registered(self, entry: ReplayEntry) -> bool:
        """Check whether a waiting entry is all that this call needs."""
        return True

    @abstractmethod
    async def start(self) -> None:
        """Do the next part of the call's work, and record it."""

    def on_suspended(self) -> None:  # noqa: B027 (most calls need nothing)
        """Note that the run is suspended while this call waits."""

    async def record_cancellation(self) -> None:
        """Record the call in a cancelled run, where the cluster does not carry it out."""
        await self.start()

    @abstractmethod
    async def result(self, entry: ReplayEntry) -> Any:
        """Return or raise the outcome as it is stored, so that a replay sees the same."""

    def result_without_cancellation(self, entry: ReplayEntry) -> Any:
        """Return or raise the outcome of an interrupted call that is no longer being cancelled."""
        raise StepFailed(self.name, entry.error or "")

    async def record_instant_step(self, result: str | None) -> None:
        """Record the call as a successful step that ran no code."""
        effects: list[object] = []
        took_ms = 0
        error = retry_ms = None
        await self.record(
            "workflow.step", effects, self.name, self.is_cleanup, took_ms, result, error, retry_ms
        )

    async def record(self, request: str, *args: Any, last: tuple[Any, ...] = ()) -> ReplayEntry:
        """Write the call's entry with a request, and add it to the local journal. Hot path.

        Details for later replays go between `args` and `last`. They include the pending receipts,
        which record the order in which the function got its outcomes.
        """
        journal = self.journal
        receipts = journal.take_receipts()
        details = [
            self.fingerprint,
            self.is_in_branch,
            self.is_cleanup,
            self.is_cancellable,
            receipts,
        ]
        if self.swallowed or journal.must_record_rule:
            details += [not journal.must_record_rule, self.swallowed]
        try:
            number, state = await self.attempt.send(request, *args, details, *last)
        except REFUSALS:
            journal.receipts += receipts
            raise
        journal.must_record_rule = False
        entry = ReplayEntry(self.name, self.kind, number, state, fingerprint=self.fingerprint)
        entry.is_cleanup = self.is_cleanup
        journal.entries[self.name] = entry
        return entry

    def decode(self, what: str, data: Any, hint: Any) -> Any:
        """Convert stored data to its type. A mismatch keeps the run for a corrected deploy."""
        try:
            return typed_json.decode_result(data, hint)
        except Exception as error:  # the validators of models may raise anything
            raise self.attempt.give_up(f"{what} does not fit its annotation: {error}") from None
