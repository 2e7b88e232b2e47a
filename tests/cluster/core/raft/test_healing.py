"""The cluster recovers quickly once the network heals, whatever the fault was."""

from collections.abc import Iterable
from itertools import permutations
from random import Random

import pytest
import trio

from simulation.node.world import World
from tests.simulation.healing import seconds_to_first_write
from tests.simulation.scripted import Scripted
from tests.tiers import seeds

HEALED_S = 1.5
"""The longest time until writes succeed after the network heals."""
REPLACED_S = 1.0
"""The longest time until writes succeed after the leader crashes."""
SILENCES_S = (0.3, 0.7, 1.5, 3.0, 7.0, 14.0, 25.0)
ROUNDS = 6


def cut(world: World, links: Iterable[tuple[str, str]]) -> None:
    for one, other in links:
        world.stage.cut(one, other)


async def silences(
    world: World, random: Random, healed: list[float], replaced: list[float]
) -> None:
    """Repeatedly cut some or all links for a while, heal them, and usually crash the leader."""
    names = list(world.machines)
    for _ in range(ROUNDS):
        links = list(permutations(names, 2))
        lost = random.choice([links, random.sample(links, random.randint(1, len(links)))])
        cut(world, lost)
        await trio.sleep(random.choice(SILENCES_S) * random.uniform(0.8, 1.2))
        for one, other in lost:
            world.stage.heal(one, other)
        healed.append(await seconds_to_first_write(world))
        await trio.sleep(random.choice([1.0, 3.0]))
        leader = world.stage.leader()
        if leader is not None and random.random() < 0.7:
            world.stage.crash(leader, power=random.random() < 0.5)
            replaced.append(await seconds_to_first_write(world))
            world.stage.start(leader)
            await trio.sleep(random.choice([1.0, 3.0]))


def measure(seed: int) -> tuple[float, float]:
    """Return the longest waits for a write after healing and after a leader crash."""
    healed: list[float] = []
    replaced: list[float] = []
    Scripted(lambda world: silences(world, Random(seed), healed, replaced)).run()
    return max(healed), max(replaced, default=0.0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(3, in_ci=1))
def test_writes_are_back_soon_after_any_healing(seed: int) -> None:
    """Writes resume soon after any partition, and after a leader crash that follows it."""
    healed_s, replaced_s = measure(seed)
    assert healed_s <= HEALED_S
    assert replaced_s <= REPLACED_S
