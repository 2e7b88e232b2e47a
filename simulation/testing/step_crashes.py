"""Crash the attempts of workflows around every step, for `--tremula-crash-steps`.

The attempt is abandoned and its node's modules lose their state, but the job is released at once.
Killing the node instead would cost a lease for each step, and exhaust the queue's `losses_max`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from tremula.handlers.exceptions import Snooze
from tremula.workflows.journal import Journal


class Crashed(Snooze):
    """Ends an attempt without an outcome."""

    def __init__(self, moment: str) -> None:
        super().__init__()
        self.moment = moment


@contextmanager
def crashing_steps() -> Iterator[None]:
    """Crash once before each step's result is recorded, and again before the next step."""
    send = Journal.send
    repeated: set[tuple[int, int, str]] = set()

    async def crashing_send(journal: Journal, request: str, *args: Any) -> Any:
        if request != "workflow.step":
            return await send(journal, request, *args)
        _, name, _, _, _, error, _ = args
        step = journal.job_id, journal.restarts, name
        if error is None and step not in repeated:
            repeated.add(step)
            raise journal.stop(Crashed(f'before "{name}" was recorded'))
        await send(journal, request, *args)
        raise journal.stop(Crashed(f'after "{name}" was recorded'))

    with patch.object(Journal, "send", crashing_send):
        yield
