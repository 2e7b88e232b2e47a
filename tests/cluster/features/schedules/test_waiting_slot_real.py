"""Commands on a real node keep a slot that waits for its jitter."""

import time
from typing import Any

import pytest

from tests.harness.waiting import until
from tremula.client import open_trio_client

YEAR_MS = 365 * 86_400_000


def _effects(payload: bytes) -> list[Any]:
    return [["publish", ["ticks", None, payload]]]


@pytest.mark.slow
async def test_a_slot_outlasts_a_new_payload_and_a_pause(endpoint: str) -> None:
    """An interval and a single time wait for their jitter."""
    async with open_trio_client(endpoint) as client:
        timings: dict[str, Any] = {
            "interval": {"every_ms": 1_000, "jitter_ms": YEAR_MS},
            "once": {"at_ms": int(time.time() * 1000) + 3_000, "jitter_ms": YEAR_MS},
        }
        for name, timing in timings.items():
            await client.request("schedule.add", [name, timing, _effects(b"old")])
        before = {name: await client.schedules.info(name) for name in timings}
        passed_ms = max(each["slot_ms"] for each in before.values()) + 100
        await until(lambda: time.time() * 1000 > passed_ms)
        for name, timing in timings.items():
            await client.request("schedule.add", [name, timing, _effects(b"new")])
            await client.schedules.pause(name)
            assert (await client.schedules.info(name))["slot_ms"] is None
            await client.schedules.resume(name)
            after = await client.schedules.info(name)
            assert (after["due_ms"], after["skipped"]) == (before[name]["due_ms"], 0)
            assert after["definition"]["effects"] == _effects(b"new")
