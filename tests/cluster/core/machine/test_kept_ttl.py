"""Writes that keep the TTL or the lease of their key."""

import pytest

from tests.harness.entries import Driver
from tremula.effects import Effect, increment, items, put
from tremula.limits.keys import LEASE_BYTES_MAX, MIB
from tremula.outbox import rows


@pytest.mark.parametrize("effect", [put("k", 1, ttl="1s", keep_ttl=True), increment("k", ttl="1s")])
def test_only_a_new_key_gets_the_ttl(effect: Effect) -> None:
    """An expired key is new, and a permanent one stays permanent."""
    driver = Driver()
    left = []
    for _ in range(3):
        driver.do(effect.name, *effect.arguments)
        driver.do("batch", [rows.decode(rows.encode(effect))])
        left.append(driver.machine.get("k").expires_ms - driver.wall_ms)
        driver.wall_ms += 600
        driver.elapsed_ms += 600
    assert left == [1_000, 400, 1_000]
    driver.do("batch", items([put("k", 1), effect]))
    assert driver.machine.get("k").expires_ms is None


def test_a_kept_lease_keeps_its_limit() -> None:
    """A rejected write undoes its batch."""
    driver = Driver()
    lease = driver.do("lease.grant", 60_000)
    lease = lease if isinstance(lease, int) else lease[0]
    assert driver.do("increment", "k", 1, None, lease ^ 1).code == "unknown_lease"
    keys = [f"k{n}" for n in range(LEASE_BYTES_MAX // MIB + 1)]
    driver.do("batch", items(increment(key, lease=lease) for key in keys))
    for key in keys[2:]:
        driver.do("put", *put(key, bytes(MIB), keep_ttl=True).arguments)
    assert {driver.machine.get(key).lease for key in keys} == {lease}
    batch = [put("other", 1), put("k0", bytes(MIB), keep_ttl=True)]
    assert driver.do("batch", items(batch)).code == "limit_exceeded"
    assert driver.machine.get("other") is None
