"""Crash the attempts of workflows around every step, for `--tremula-crash-steps`.

The attempt is abandoned and its node's modules lose their state, but the job is released at once.
Killing the node instead would cost a lease for each step, and exhaust the queue's `losses_max`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from tremula.runtime.api.exceptions import Snooze
from tremula.workflows.calls import JournaledCall
from tremula.workflows.entries import ReplayEntry
from tremula.workflows.steps import StepCall


class Crashed(Snooze):
    """Ends an attempt without an outcome."""

    def __init__(self, moment: str) -> None:
        super().__init__()
        self.moment = moment


@contextmanager
def crashing_steps() -> Iterator[None]:
    """Crash once before each step's result is recorded, and again before the next step."""
    repeated: set[tuple[int, int, str]] = set()

    async def crashing_record(call: StepCall, request: str, *args: Any, **more: Any) -> ReplayEntry:
        if request != "workflow.step":
            return await JournaledCall.record(call, request, *args, **more)
        _, name, _, _, _, error, _ = args
        step = call.attempt.job_id, call.journal.begun.restarts, name
        if error is None and step not in repeated:
            repeated.add(step)
            raise call.attempt.stop(Crashed(f'before "{name}" was recorded'))
        await JournaledCall.record(call, request, *args, **more)
        raise call.attempt.stop(Crashed(f'after "{name}" was recorded'))

    with patch.object(StepCall, "record", crashing_record):
        yield
