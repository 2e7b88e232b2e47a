"""A snooze holds only its own key."""

import random
from collections import defaultdict
from functools import partial
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from hooks.replicated import folds
from pubsub import group_reads
from pubsub.group_state import inheritance
from tests.harness.waiting import until
from tests.hooks.deploys.declaring import declare, start
from tests.hooks.execution.small_buffers import SMALL
from tests.hooks.fleet import Fleet, running_fleet
from tremula import HookContext, Snooze, publish
from tremula.values.rejection import Rejection


class Hook:
    """Snoozes the keys that start with "late", and records the events that it handles."""

    def __init__(self, fleet: Fleet) -> None:
        self.is_ready = False
        self.written: dict[str, list[int]] = defaultdict(list)
        self.handled: dict[str, list[int]] = defaultdict(list)
        self._fleet = fleet

    async def run(self, context: HookContext) -> object:
        if not self.is_ready and any(str(each.key).startswith("late") for each in context.events):
            raise Snooze("20s")
        for event in context.events:
            self.handled[str(event.key)].append(event.revision)
        return [publish("handled", b"")]

    def put(self, key: str) -> None:
        self.written[key].append(self._fleet.cluster.put(key))

    def is_done(self, key: str, name: str = "h") -> bool:
        connection = self._fleet.cluster.connection
        revisions = self.written[key]
        return all(group_reads.is_completed(connection, f"hook.{name}", key, r) for r in revisions)

    async def until_others_are_done(self, name: str = "h") -> None:
        others = [key for key in self.written if not key.startswith("late")]
        for key in others:
            await until(partial(self.is_done, key, name), key)
        assert not any(self.is_done(key, name) for key in self.written if key not in others)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("late_keys", "late_every", "batch_max"), [(1, 300, 1), (1, 2, 1), (300, 2, 1), (300, 2, 4)]
)
async def test_other_keys_continue(
    late_keys: int, late_every: int, batch_max: int, clock: MockClock
) -> None:
    """One event, one key or many keys wait. The stored completions stay few."""
    async with running_fleet(**SMALL) as fleet:
        hook = Hook(fleet)
        declare(fleet, hook.run, partitions=2, batch_max=batch_max)
        (node,) = await start(fleet, "a")
        late = range(0, 300, late_every)
        for number in late[:2]:
            hook.put(f"late{number % late_keys}")
        await trio.sleep(5)
        # A snoozed batch holds all of its keys, so with batches the two kinds do not mix.
        for number in range(300) if batch_max == 1 else range(1, 300, 2):
            hook.put(f"late{number % late_keys}" if number in late else f"k{number % 7}")
        await hook.until_others_are_done()
        assert not node.service.stalls()
        count = "SELECT count(*) FROM group_completions"
        await until(lambda: fleet.cluster.connection.execute(count).get < 16)  # the last fold
        hook.is_ready = True
        await fleet.until_done("h")
        assert hook.handled == hook.written


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(2, 20))]
)
async def test_handovers_and_deploys_lose_and_repeat_nothing(seed: int, clock: MockClock) -> None:
    """New owners, other numbers of partitions and a new name take over the folded position."""
    rng = random.Random(seed)
    async with running_fleet(**SMALL) as fleet:
        hook = Hook(fleet)
        keys: dict[str, Any] = {"partitions": 2}
        declare(fleet, hook.run, **keys)
        nodes = await start(fleet, "a", "b")
        for round_number in range(5):
            for _ in range(60):
                hook.put(rng.choice(("late", "k", "k")) + str(rng.randrange(9)))
            if rng.random() < 0.5:
                await hook.until_others_are_done(keys.get("name", "h"))
            keys["partitions"] = rng.choice((1, 2, 8))
            if round_number == 2:
                keys |= {"name": "g", "renamed_from": "h"}
            declare(fleet, hook.run, **keys)
            for node in nodes:
                await node.reload()
        await hook.until_others_are_done("g")
        hook.is_ready = True
        await fleet.until_done("g")
        assert hook.handled == hook.written


async def test_a_repeated_checkpoint_applies_no_effect_again(clock: MockClock) -> None:
    """Its completions are folded by then, and its own fold is outdated."""
    async with running_fleet(**SMALL) as fleet:
        cluster, hook = fleet.cluster, Hook(fleet)
        sent: list[Any] = []
        apply = cluster.do

        def record(name: str, *arguments: Any) -> Any:
            if name == "group.checkpoint":
                sent.append(arguments)
            return apply(name, *arguments)

        cluster.do = record  # type: ignore[method-assign]
        declare(fleet, hook.run, partitions=1)
        await start(fleet, "a")
        for number in range(50):
            hook.put(f"k{number}" if number else "late")
        await hook.until_others_are_done()
        revision = cluster.revision
        for arguments in sent:
            assert not isinstance(apply("group.checkpoint", *arguments), Rejection)
        assert cluster.revision == revision
        await hook.until_others_are_done()


@pytest.mark.parametrize(
    "attached", [None, [], [1], [-1, []], [1, 2], [1, [3]], [1, [[1, 2**20]]], [1, [["a", 1]]]]
)
def test_a_malformed_fold_is_ignored(attached: object) -> None:
    """Apply never raises on bad input."""
    row = folds.with_fold([0, 1, 0, [], False, 0, []], inheritance.Fold(0, 1, {}))
    assert folds.split_folds(folds.SINCE, [[*row[:-1], attached]]) == ([row[:-1]], [])
