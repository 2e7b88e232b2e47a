"""Tests for a node's history of attempts, after the cluster has confirmed their outcomes."""

import pytest
from trio.testing import MockClock

from hooks.attempts.history import History
from hooks.control import queries as control_queries
from hooks.limits import HookLimits
from tests.harness.waiting import until
from tests.hooks.fleet import Fleet, Node, running_fleet
from tremula import effects
from tremula.effects import Effect
from tremula.runtime.api.context import HookContext


async def returns_refused_effect(context: HookContext) -> list[Effect]:
    """Return an effect that the cluster refuses, unless the key is "good"."""
    return [effects.put("b", b"2", expected_revision=9)] if context.key != "good" else []


def attempts_of(node: Node) -> list[tuple[list[int], str, str | None]]:
    """Return handler h's attempts as (revisions, outcome, error), oldest first."""
    history = control_queries.handler_history(node.service, "h")
    assert isinstance(history, dict), history
    return [
        (list(past["revisions"]), past["outcome"], past["error"])
        for past in reversed(history["attempts"])
    ]


def order(fleet: Fleet, key: str) -> None:
    """Publish an event that matches the handler."""
    fleet.cluster.do("publish", "orders.created", key, b"", None, None)


async def test_an_attempt_with_refused_effects_is_not_recorded_as_done(
    clock: MockClock,
) -> None:
    """The handler returned, but its event became a dead letter. The other event is done."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_refused_effect, pattern="orders.*")
        (node,) = await fleet.start("a")
        for key in ("bad", "good"):
            order(fleet, key)
        await fleet.until_done("h")
        reason = 'revision_mismatch: key "b" has another revision'
        assert attempts_of(node) == [([1], "effects_refused", reason), ([2], "done", None)]
        count, now_ms = node.service.history.recent_failures, node.port.wall_ms()
        assert (count(now_ms), count(now_ms + 62_000)) == (1, 0)


async def test_a_refusal_is_recorded_even_if_the_response_is_lost(clock: MockClock) -> None:
    """The checkpoint is resent, and the second response does not repeat the refusal."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_refused_effect, pattern="orders.*")
        (node,) = await fleet.start("a")
        await until(lambda: node.service.works[0].partitions)
        node.port.responses_to_lose = 2
        order(fleet, "bad")
        await fleet.until_done("h")
        await until(lambda: not node.service.works[0].finished)
        assert [past[:2] for past in attempts_of(node)] == [([1], "effects_refused")]
        metrics = node.service.works[0].metrics
        assert (metrics.effects_refused, metrics.completed) == (1, 0)


async def test_a_batch_whose_effects_were_refused_is_one_attempt(clock: MockClock) -> None:
    """All events of the batch become dead letters, and the history lists them together."""
    async with running_fleet() as fleet:
        fleet.add_handler(
            "h",
            returns_refused_effect,
            pattern="orders.*",
            batch_max=3,
            batch_wait="5s",
            partitions=1,
        )
        (node,) = await fleet.start("a")
        for key in ("x", "y", "z"):
            order(fleet, key)
        await until(lambda: len(fleet.cluster.dead_letters("h")) == 3)
        await fleet.until_done("h")
        assert [past[:2] for past in attempts_of(node)] == [([1, 2, 3], "effects_refused")]


@pytest.mark.parametrize("asked", [1, 2, 3])
def test_a_chain_of_coalesced_events_is_followed_to_the_end(asked: int) -> None:
    """Each event was superseded by the next one with the same key."""
    history = History(HookLimits())
    for revision in (1, 2, 3):
        history.record_coalesced("h", revision, revision + 1)
    assert history.replaced_by("h", asked) == 4
    assert history.replaced_by("h", 4) is None
    assert history.replaced_by("other", asked) is None


def test_the_history_of_coalesced_events_is_bounded() -> None:
    """The oldest records are evicted first, and removing a handler removes all of its records."""
    history = History(HookLimits(history_coalesced_max=2))
    for revision in (10, 20, 30):
        history.record_coalesced("h", revision, revision + 1)
    assert [history.replaced_by("h", revision) for revision in (10, 20, 30)] == [None, 21, 31]
    history.forget_all_but(set())
    assert history.replaced_by("h", 30) is None


async def test_an_erasure_clears_the_error_of_a_batch_that_is_not_stored_yet(
    clock: MockClock,
) -> None:
    """It may quote any event of the batch, and would reach the dead letters after the erasure."""

    async def fails(context: HookContext) -> None:
        message = "all payloads" if len(context.deliveries) > 1 else "its own"
        raise ValueError(message)  # the traceback quotes this line

    async with running_fleet() as fleet:
        settings = {"batch_max": 2, "batch_wait": "5s", "partitions": 1, "max_attempts": 1}
        fleet.add_handler("h", fails, pattern="orders.*", **settings)
        (node,) = await fleet.start("a")
        node.service.note_erasure(2)
        for key in ("x", "y"):
            order(fleet, key)
        await until(lambda: len(fleet.cluster.dead_letters("h")) == 2)
        query = "SELECT failures FROM dead_letter_failures"
        stored = repr(node.port.connection.execute(query).fetchall())
        assert (stored.count("all payloads"), "its own" in stored) == (0, True)
