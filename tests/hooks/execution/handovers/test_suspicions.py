"""A wrong suspicion repeats no attempt, shortens no wait, resets no count and exceeds no rate."""

from itertools import pairwise
from random import Random
from typing import Any

import pytest
import trio

from tests.hooks.execution.handovers.workplace import Workplace, state
from tests.hooks.workers.teams import Teams, simulated

pytestmark = pytest.mark.slow
FULL = pytest.mark.full


@simulated()
async def test_a_rate_per_key_moves_with_its_key(teams: Teams) -> None:
    """It holds on the way there and back, and other keys continue at once."""
    place = Workplace(teams, rate_per_key="1/5s")
    paused = await place.start()
    await place.start()
    await place.finish(await place.begin(0, keys=6))
    place.pause(paused, 6)
    await trio.sleep(3)
    assert await place.time_calls() < 0.5
    for _ in range(2):
        await place.finish(await place.begin(0, keys=6))
    for number in range(6):
        starts = [run.began for run in place.runs if run.key == f"long{number}"]
        assert all(4.99 < second - first < 5.5 for first, second in pairwise(starts))


@FULL
@simulated()
async def test_a_former_owner_and_its_successor_share_one_rate(teams: Teams) -> None:
    """The former one owns nothing, and keeps a share for its retries."""
    place = Workplace(teams, rate="8/s", partitions=4)
    first = await place.start()
    await place.begin(-20, keys=8)
    await place.start()
    place.pause(first, 7)
    await trio.sleep(3)
    node = teams.cluster._run.machines["a"].node
    lanes = node.hooks.runtime.service.lanes_of("h")
    assert [lane.work.scheduler.turns.interval_ms for lane in lanes] == [1000 // 2, 1000 // 6]


async def disturb(place: Workplace, fault: str, worker: str, node: str) -> None:
    if fault == "worker":
        place.pause(worker, 3)
    elif fault == "connection":
        for _ in range(2):
            place.workers[worker].disconnect()
            await trio.sleep(1)
    elif fault == "starvation":
        random = Random(1)
        for _ in range(4):
            for host in (*place.cluster.names, *place.workers):
                place.pause(host, random.uniform(0.8, 1.4))
            await trio.sleep(1.42)
    elif fault == "peers":
        for name in sorted({*place.cluster.names} - {node}):
            place.cluster.freeze(name, 3)
    else:
        place.cluster.freeze(node, 3)


async def start_pair(place: Workplace, fault: str) -> tuple[str, str]:
    """Start two workers on different nodes, and return the first with its node."""
    cluster, leads = place.cluster, fault == "leader"
    node, other, _ = sorted(cluster.names, key=lambda name: (name == cluster.leader) != leads)
    worker = await place.start(node)
    await place.start(other)
    return worker, node


FAULTS = ("worker", "leader", "peers", "connection", "starvation")


@pytest.mark.parametrize("fault", ["follower", *(pytest.param(f, marks=FULL) for f in FAULTS)])
def test_attempts_snoozes_and_retries_go_on(fault: str) -> None:
    """That also holds if the worker leaves a node that was only paused."""

    async def scenario(teams: Teams) -> None:
        place = Workplace(teams)
        worker, node = await start_pair(place, fault)
        snoozed = await place.begin(-14, prefix="snoozed")
        failing = await place.begin(-14, prefix="failing")
        await trio.sleep(6.5)  # the worker has forgotten their outcomes
        running = await place.begin(5) + await place.begin(0.5, prefix="short")
        await disturb(place, fault, worker, node)
        assert await place.finish(running + snoozed + failing) == [1] * 8 + [2] * 4 + [3] * 4
        for *_, before, last in map(place.runs_of, snoozed + failing):
            assert 13.99 < last.began - before.ended < 17
        assert not state(teams, "SELECT count(*) FROM worker_losses")

    simulated(nodes=3)(scenario)()


@FULL
@pytest.mark.parametrize("fault", ["follower", "worker", "leader", "starvation"])
@pytest.mark.parametrize("options", [{"batch_max": 2}, {"partitions": 1}])
def test_other_hooks_finish_each_event_once(fault: str, options: dict[str, Any]) -> None:
    """Their worker leaves a silent node after 2.5 s, and stops what still runs."""

    async def scenario(teams: Teams) -> None:
        place = Workplace(teams, **options)
        worker, node = await start_pair(place, fault)
        seconds = 1 if fault in ("follower", "leader") else 7
        sent = [(await place.begin(seconds, keys=1, prefix=name))[0] for name in "abcd"]
        await disturb(place, fault, worker, node)
        assert await place.finish(sent) == [1] * 4

    simulated(nodes=3)(scenario)()


@simulated(nodes=3)
async def test_a_worker_stays_for_what_it_cannot_take_along(teams: Teams) -> None:
    """A hook with one partition would lose its snooze if a node without a leader sent it away."""
    place = Workplace(teams, partitions=1)
    node = next(name for name in teams.cluster.names if name != teams.cluster.leader)
    worker = await place.start(node)
    sent = await place.begin(-8, keys=1)
    await disturb(place, "peers", worker, node)
    assert await place.finish(sent) == [2]
    assert place.runs[1].began - place.runs[0].began > 7.99


@FULL
@simulated(nodes=3)
async def test_a_worker_that_comes_back_is_not_lost_with_overlap(teams: Teams) -> None:
    """Its events would run alone, and so hold all other keys."""
    place = Workplace(teams, overlap=True)
    worker, node = await start_pair(place, "follower")
    await place.begin(8, keys=8)
    await disturb(place, "follower", worker, node)
    await trio.sleep(4)
    for each in place.workers:
        await disturb(place, "connection", each, node)
    assert not state(teams, "SELECT count(*) FROM worker_losses")
