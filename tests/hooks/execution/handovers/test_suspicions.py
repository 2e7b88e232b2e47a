"""A wrong suspicion repeats no attempt, shortens no wait, resets no count and exceeds no rate."""

from __future__ import annotations

from itertools import pairwise

import pytest
import trio

from tests.hooks.execution.handovers.workplace import Workplace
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
