"""The wait helper returns the awaited value, and explains a timeout."""

import pytest
import trio
from trio.testing import MockClock

from tests.harness.waiting import until, until_sync


async def test_until_returns_the_first_true_value(autojump_clock: MockClock) -> None:
    """The condition may be a plain or an async function."""
    values = iter([None, 0, "first", [], "second", [], "third"])

    async def next_value() -> object:
        return next(values)

    assert await until(lambda: next(values)) == "first"
    assert await until(next_value) == "second"
    assert until_sync(lambda: next(values)) == "third"


async def test_a_timeout_shows_the_condition_and_its_last_value(autojump_clock: MockClock) -> None:
    """A description replaces the source text of the condition."""
    leaders: list[str] = []
    with pytest.raises(AssertionError, match=r"(?s)after 2 s .*lambda: leaders.*returned \[\]"):
        await until(lambda: leaders, timeout_s=2)
    with pytest.raises(AssertionError, match="waiting for: a leader"):
        until_sync(lambda: leaders, lambda: "a leader", timeout_s=0)


async def test_the_deadline_interrupts_a_condition_that_hangs(autojump_clock: MockClock) -> None:
    """A request that gets no response must not hang the test."""
    with pytest.raises(AssertionError, match="did not finish"):
        await until(trio.sleep_forever)
