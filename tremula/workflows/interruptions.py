"""Record the calls whose task the function has cancelled, as a task group or a timeout does.

A replay that reaches the compensation must know that such a call may not start again. But a
cancelled task cannot await a request, so an interruption passes through these states:

    pending     `add` has stopped the call, and the cancellation propagates in the function
    recorded    the journal has it as a failed entry; no new call starts before that
    forgotten   the function ended first, and the call was neither a running step nor to a hook
"""

from typing import NamedTuple

from tremula.limits.events import DELAY_MS_MAX
from tremula.workflows.calls import JournaledCall
from tremula.workflows.entries import INTERRUPTED_ERROR
from tremula.workflows.journal import Journal


class _Interruption(NamedTuple):
    call: JournaledCall
    position: int  # among the outcomes that the function has received; 0 if it is known already
    at: float  # on the runtime's clock


class Interruptions:
    """The interrupted calls that are not recorded yet."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._attempt = journal.attempt
        self.pending: list[_Interruption] = []

    def add(self, call: JournaledCall) -> None:
        """Stop a call, and note when the function saw that."""
        if call.running is not None:  # a step, whose thread may go on for a while
            call.running.stop()
            self._attempt.left_steps.add(call.name, call.running)
        position = self._journal.replay.receive(call.name) or 0
        self.pending.append(_Interruption(call, position, self._attempt.runtime.now()))

    def forget_unstarted(self) -> None:
        """Keep only running steps and calls to hooks. Waits and children stay as they are when the
        function ends, so that a retry of a dead run can continue them."""
        self.pending = [
            each
            for each in self.pending
            if each.call.running is not None or each.call.kind == "call"
        ]

    async def record(self) -> None:
        """Record them all, and wait for the threads of sync steps."""
        while self.pending:
            await self._record(self.pending[0])
            del self.pending[0]  # only now, so that nothing starts during the request
        await self._attempt.left_steps.wait_for_grace()

    async def _record(self, interruption: _Interruption) -> None:
        call = interruption.call
        took_ms = None if call.started_at is None else self._attempt.ms_since(call.started_at)
        # A request carries only the first receipts, and this one must commit with its entry.
        self._journal.receipts.insert(0, (call.name, interruption.position))
        after_ms = self._replay_wait_ms(interruption)
        entry = await call.record("workflow.interrupt", call.name, call.kind, took_ms, after_ms)
        entry.error = INTERRUPTED_ERROR

    def _replay_wait_ms(self, interruption: _Interruption) -> int:
        """Return how long a replay may have to wait until the function cancels the call again.

        That includes the timers that this attempt has skipped.
        """
        elapsed_ms = round((interruption.at - self._attempt.started_at) * 1000)
        return min(elapsed_ms + self._journal.replay.skipped_ms(), DELAY_MS_MAX)
