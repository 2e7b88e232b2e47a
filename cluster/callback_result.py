"""Waiting for an answer that comes by a callback."""

from __future__ import annotations

from collections.abc import Callable

import trio

Done = Callable[[object], None]
"""Called exactly once, now or later."""


async def answer_of(start: Callable[[Done], None]) -> object:
    """What `start` is answered."""
    answered = trio.Event()
    answers: list[object] = []

    def done(result: object) -> None:
        answers.append(result)
        answered.set()

    start(done)
    await answered.wait()
    return answers[0]
