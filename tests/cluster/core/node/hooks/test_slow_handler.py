"""A slow handler only lags: writes keep their speed, and nothing is dropped.

Writers publish as fast as three real nodes accept, first without a handler, then to a handler that
takes half a second per event, one at a time on each node. Then the handler speeds up and must clear
its backlog.
"""

import os
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

import pytest
import trio

from tests.harness.growing_files import complete_lines
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.system_events.ordering import in_order
from tremula.client import TrioClient

SECONDS: Final = 8.0
SLOWER_MAX: Final = 3  # generous, because other load affects the rate more than the handler does
WRITERS: Final = 4
KEYS: Final = 40
WARM_UP_S: Final = 1.0
SAMPLES: Final = 8
WRITES_MIN: Final = 100  # between two samples, or the lag would shrink while the writers stall
CATCH_UP_TIMEOUT_S: Final = 120.0
MODULE: Final = """
import os
import trio
from tremula import HookContext, hook

@hook("slow.>", start="earliest", concurrency=1, loop="trio")
async def slow(context: HookContext) -> None:
    if not os.path.exists(os.environ["FOLDER"] + "/hurry"):
        await trio.sleep(0.5)
    runs = os.open(os.environ["FOLDER"] + "/runs", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(runs, f"{context.revision} {context.key}\\n".encode())
    os.close(runs)
"""
SETTINGS: Final = """
[limits.hooks]
floor_checkpoint = "200ms"

[hooks]
modules = ["lags"]
"""


class Measurements(NamedTuple):
    """The measurements of one run."""

    before_per_s: float  # acknowledged writes without a handler
    during_per_s: float  # the same with a lagging handler
    published: dict[int, str]  # the key of each event for the handler, by revision
    lags: list[int]  # sampled throughout the writes
    handled: list[tuple[int, str]]  # revision and key, oldest first


async def _measure(folder: Path, seconds: float) -> Measurements:
    """Write without and then with a lagging handler, and return once it has caught up."""
    (folder / "lags.py").write_text(MODULE)
    environment = {"FOLDER": str(folder)}
    cluster = RealCluster(folder, settings=SETTINGS, environment=environment)
    async with cluster, cluster.client() as client:
        await _until_lag(client, 0)
        await _write(client, "quiet.done", WARM_UP_S)
        before_s = max(WARM_UP_S, seconds / 4)
        before = await _write(client, "quiet.done", before_s)
        lags: list[int] = []
        during: dict[int, str] = {}
        began = trio.current_time()
        for _ in range(SAMPLES):
            during |= await _write(client, "slow.done", seconds / SAMPLES)
            lags.append(await _lag(client))
        during_s = trio.current_time() - began
        (folder / "hurry").touch()
        await _until_lag(client, 0)
    lines = (line.split() for line in complete_lines(folder / "runs"))
    return Measurements(
        len(before) / before_s,
        len(during) / during_s,
        during,
        lags,
        [(int(revision), key) for revision, key in lines],
    )


async def _write(client: TrioClient, topic: str, seconds: float) -> dict[int, str]:
    """Publish for `seconds`, and return the key of each acknowledged event by revision."""
    published: dict[int, str] = {}
    numbers = count()
    stop = trio.current_time() + seconds

    async def write(numbers: Iterator[int]) -> None:
        while trio.current_time() < stop or len(published) < WRITES_MIN:
            key = f"k{next(numbers) % KEYS}"
            published[await client.publish(topic, os.urandom(64), key=key)] = key

    async with trio.open_nursery() as nursery:
        for _ in range(WRITERS):
            nursery.start_soon(write, numbers)
    return published


async def _lag(client: TrioClient) -> int:
    """Return the handler's lag, or -1 while its group has no members."""
    rows = [row for row in await client.hooks.metrics() if row["members"]]
    return int(rows[0]["lag"]) if rows else -1


async def _until_lag(client: TrioClient, lag: int) -> None:
    async def check() -> bool:
        return await _lag(client) == lag

    await until(check, f"the handler has a lag of {lag}", timeout_s=CATCH_UP_TIMEOUT_S)


@pytest.mark.slow
@pytest.mark.costly
async def test_a_slow_handler_lags_without_slowing_writes(tmp_path: Path) -> None:
    """The write rate stays the same, the reported lag grows and is worked off, and every event is
    handled once, in order per key."""
    found = await _measure(tmp_path, SECONDS)
    assert found.during_per_s * SLOWER_MAX > found.before_per_s
    lags = found.lags
    assert lags == sorted(lags)
    assert lags[-1] > len(found.published) * 3 // 4
    revisions = [revision for revision, _ in found.handled]
    assert sorted(revisions) == sorted(found.published)
    assert dict(found.handled) == found.published
    assert in_order(revisions, found.published)
