"""A node learns the outcome of its own request, although responses outlast an attempt."""

from collections.abc import Iterable
from itertools import chain, repeat
from math import inf
from random import Random

import pytest
import trio
from trio.testing import MockClock

from cluster.core.node.local_client import ATTEMPT_TIMEOUT_S, LocalClient
from tremula.runtime.tasks.callback_result import Done
from tremula.values.rejection import Rejection

REJECTION = Rejection("fenced", "the partition has another owner")


async def submit(responses: Iterable[tuple[float, object]]) -> object:
    """Submit a request whose attempts each get the next `(delay_s, result)`."""
    session_opened = (0.0, 1)
    remaining = chain([session_opened], responses)

    async def respond(done: Done) -> None:
        delay_s, result = next(remaining)
        await trio.sleep(delay_s)
        done(result)

    async with trio.open_nursery() as nursery:
        client = LocalClient("a", lambda _, done: nursery.start_soon(respond, done), Random(0))
        outcome = await client.submit("group.keepalive", ["a/1"])
        nursery.cancel_scope.cancel()
    return outcome


@pytest.mark.parametrize("delay_s", [0.1, 2.5, 10])
@pytest.mark.parametrize("result", [7, REJECTION], ids=["success", "rejection"])
async def test_a_slow_response_is_returned(
    delay_s: float, result: object, autojump_clock: MockClock
) -> None:
    """Every attempt is equally slow, as on a follower with a slow disk."""
    assert await submit(repeat((delay_s, result))) == result


async def test_a_late_rejection_does_not_hide_the_success_of_a_newer_attempt(
    autojump_clock: MockClock,
) -> None:
    """The rejection arrives while the second attempt is in flight."""
    assert await submit([(2.5, REJECTION), (1.0, 7)]) == 7


async def test_lost_attempts_do_not_lengthen_the_timeout(autojump_clock: MockClock) -> None:
    """A request that a failed leader has lost must be sent again soon."""
    assert await submit([(inf, None)] * 3 + [(0.0, 7)]) == 7
    assert trio.current_time() < 4 * ATTEMPT_TIMEOUT_S
