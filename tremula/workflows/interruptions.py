"""Record the calls whose task the function has cancelled, as a task group or a timeout does.

The cancellation propagates immediately. The record follows before anything new starts, so a replay
that reaches the compensation knows that the call must not start again.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from tremula.limits.events import DELAY_MS_MAX
from tremula.workflows.calls import Call
from tremula.workflows.entries import INTERRUPTED_ERROR
from tremula.workflows.journal import Journal

INTERRUPTION_MARGIN_S: Final = 1.0  # by which a replayed interruption may be late
TIMER_WARNING: Final = (
    "this timer of asyncio or trio is not recorded: it does not wake a suspended run, and each"
    " replay waits for it again. Pass timeout= to the step or wait, or use run.sleep"
)


class _Interruption(NamedTuple):
    call: Call
    position: int
    at: float


class Interruptions:
    """The interrupted calls that are not recorded yet."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._attempt = journal.attempt
        self.pending: list[_Interruption] = []

    def add(self, call: Call) -> None:
        if call.running is not None:
            call.running.stop()
            self._attempt.left_steps.add(call.name, call.running)
        position = self._journal.replay.receive(call.name) or 0
        self.pending.append(_Interruption(call, position, self._attempt.runtime.now()))

    def forget_unstarted(self) -> None:
        """Keep only the steps that were running. Waits and children stay as they are when the
        function ends, so that a retry of a dead run can continue them."""
        self.pending = [each for each in self.pending if each.call.running is not None]

    async def record(self) -> None:
        """Record them all, and wait for the threads of sync steps."""
        while self.pending:
            await self._record(self.pending[0])
            del self.pending[0]
        await self._attempt.left_steps.wait_for_grace()

    async def _record(self, interruption: _Interruption) -> None:
        call, position, at = interruption
        took_ms = None if call.started_at is None else self._attempt.ms_since(call.started_at)
        if self._journal.has_details:
            self._journal.receipts.insert(0, (call.name, position))
            after_ms = round((at - self._attempt.started_at) * 1000)
            # A worker of release 0.5 skips no timer, and must wait that much longer in its replay.
            after_ms = min(after_ms + self._journal.replay.skipped_ms(), DELAY_MS_MAX)
            entry = await call.record("workflow.interrupt", call.name, call.kind, took_ms, after_ms)
        elif call.kind == "step":  # entry version 11 can record only this much, as a failure
            arguments = (call.name, True, took_ms or 0, None, INTERRUPTED_ERROR)
            entry = await call.record("workflow.step", [], *arguments)
        else:
            return
        entry.error = INTERRUPTED_ERROR
