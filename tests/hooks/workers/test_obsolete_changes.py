"""Hooks on keys: changes in flight when a key is held or waits, and resets that take long."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from pubsub.consumer_groups import checkpoint
from simulation.testing import Cluster, SimulatedCluster
from tremula import AsyncHookContext, Change, Effect, Snooze, effects, hook
from tremula.client import TrioClient

REFUSED = effects.put("k", b"", lease=404)


def total_after(function: Any, write: Callable[[TrioClient], Awaitable[object]]) -> int | None:
    async def scenario(cluster: Cluster) -> int | None:
        async with cluster.client() as client:
            await cluster.settle()
            await write(client)
            await cluster.settle()
            return await client.get("total", int)

    return SimulatedCluster(1).run(scenario, hooks=[function], nodes=1)


def test_a_batch_without_effects_runs_again_if_a_change_was_obsolete() -> None:
    """In the second batch, the obsolete change of one key cancels the change of another."""

    @hook(keys="n/", batch_max=2, partitions=1, concurrency=1)
    async def total(context: AsyncHookContext, changes: list[Change[int]]) -> Effect | None:
        if any(each.new == 50 for each in changes):
            return REFUSED
        difference = sum((each.new or 0) - (each.old or 0) for each in changes)
        return effects.increment("total", difference) if difference else None

    values = [("n/a", 50), ("n/b", 100), ("n/a", 10), ("n/c", 40)]
    puts = [effects.put(*each) for each in values]
    assert total_after(total, lambda client: client.batch(puts)) == 150


@pytest.mark.slow
def test_the_failure_of_an_obsolete_change_drops_no_valid_one() -> None:
    """The change that has resumed the key is filtered, so it is not between them."""

    @hook(keys="n/", filter='data.value != "3"', loop="trio")
    async def copy(context: AsyncHookContext, change: Change[int]) -> Effect:
        if change.new == 2:
            await trio.sleep(2)
            raise ConnectionError
        return REFUSED if change.new == 1 else effects.put("total", change.new)

    async def write(client: TrioClient) -> None:
        await client.batch([effects.put("n/a", value) for value in (1, 2, 3)])
        await trio.sleep(1)
        await client.put("n/a", 4)

    assert total_after(copy, write) == 4


@pytest.mark.slow
def test_a_reset_may_have_any_number_of_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    """The floor does not move meanwhile, and only so many completions fit above it."""
    monkeypatch.setattr(checkpoint, "COMPLETIONS_MAX", 4)

    async def reset(context: AsyncHookContext) -> None:
        context.store.increment("total")
        if await context.store.get("total", int) != 10:
            context.continue_reset()

    @hook(keys="n/", on_reset=reset)
    async def total(context: AsyncHookContext, change: Change[int]) -> Effect:
        return effects.increment("total", change.new or 0)

    assert total_after(total, lambda client: client.put("n/a", 100)) == 110


def test_a_snoozing_key_does_not_hold_its_batch() -> None:
    """A snooze does not say which key it is for, so each change then runs alone."""

    @hook(keys="n/", batch_max=2, partitions=1)
    async def total(context: AsyncHookContext, changes: list[Change[int]]) -> Effect:
        if changes[0].key == "n/a" and not await context.store.get("total"):
            raise Snooze("1s")
        return effects.increment("total", len(changes))

    puts = [effects.put(key, 1) for key in ("n/a", "n/b")]
    assert total_after(total, lambda client: client.batch(puts)) == 2


@pytest.mark.slow
def test_a_retried_delete_is_newer_than_the_values_that_followed_it() -> None:
    """Otherwise a mirror that refuses older revisions would keep such a value."""
    seen: list[Change[int]] = []

    @hook(keys="n/")
    async def mirror(context: AsyncHookContext, change: Change[int]) -> Effect | None:
        if change.old == 2:
            raise ConnectionError
        seen.append(change)
        return REFUSED if len(seen) == 2 else None

    writes = [each for n in (1, 2) for each in (effects.put("n/a", n), effects.delete("n/a"))]
    total_after(mirror, lambda client: client.batch(writes))
    assert [each.new for each in seen] == [1, None, 2, None]
    assert seen[3].revision > seen[2].revision
