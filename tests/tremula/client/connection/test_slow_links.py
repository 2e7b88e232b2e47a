"""Clients behind a proxy that limits the rate of each connection."""

from dataclasses import replace

import pytest
import trio

from tests.harness.job_workers import open_relay
from tests.harness.waiting import TIMEOUT_S, until
from tremula import ClientOptions, open_client, open_trio_client
from tremula.net.address import parse_address

pytestmark = pytest.mark.slow

PATIENT = ClientOptions(timeout=f"{TIMEOUT_S:.0f}s")


async def test_a_backlog_does_not_cost_a_lease(endpoint: str) -> None:
    """The lease outlives a later one with the same TTL, while events fill its connection."""
    async with (
        open_relay([parse_address(endpoint)]) as relay,
        open_trio_client(endpoint, options=PATIENT) as direct,
        open_trio_client(relay.endpoint, options=PATIENT) as client,
    ):
        for _ in range(40):
            await direct.publish("backlog", bytes(100_000))
        relay.bytes_per_s = 100_000
        async with client.lease("6s") as lease, client.subscribe("backlog", "earliest"):
            await direct.put("clock", b"", lease=await direct.leases.grant("6s"))

            async def has_expired() -> bool:
                return await direct.get("clock") is None

            await until(has_expired)
            relay.bytes_per_s = None
            lease.check()
        await until(lambda: len(relay._streams) == 1, "the spare connection closes")


@pytest.mark.parametrize(
    ("size", "rate"), [(1_400_000, 500_000), (70_000, 40_000)], ids=["visible", "buffered"]
)
async def test_a_slow_upload_completes(endpoint: str, size: int, rate: int) -> None:
    """The link is much slower than assumed. The proxy's buffer hides a small upload's progress."""
    options = replace(PATIENT, ping_after_s=0.1, silence_s_max=0.5, line_bytes_per_s_min=5 * rate)
    async with open_relay([parse_address(endpoint)]) as relay:
        relay.bytes_per_s = rate
        with open_client(relay.endpoint, options=options) as client:
            assert await trio.to_thread.run_sync(client.put, "upload", bytes(size))
