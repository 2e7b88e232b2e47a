"""Tests that wall clock corrections keep TTLs and delays intact and displayed times correct."""

from pathlib import Path

from cluster.core.machine import kv_table, operations
from cluster.core.machine.operations import REGULAR
from pubsub.publishing import delayed
from tests.harness.entries import Driver
from tremula.events.event import KV_TTL_EXPIRED, SYSTEM_TOPICS

HOUR_MS = 3_600_000


def test_clock_correction_does_not_change_a_ttl(tmp_path: Path) -> None:
    """A clock correction shifts a key's displayed expiry time but does not change its lifetime."""
    driver = Driver(tmp_path / "state.db")
    driver.do("put", "k", b"v", 1_000)
    due = driver.wall_ms + 1_000
    driver.do("clock.correct", HOUR_MS)
    for _ in range(2):
        from_memory, from_disk = driver.machine.get("k"), kv_table.get(driver.connection, "k")
        assert from_memory == from_disk
        assert from_disk is not None
        assert from_disk.expires_ms == due + HOUR_MS
        driver.reopen()
    driver.wall_ms = due - 1
    assert driver.do("kv.expire", due + HOUR_MS) == 0
    assert kv_table.next_expiry(driver.connection) == due
    driver.wall_ms = due
    assert driver.do("kv.expire", due) == 1
    event = driver.events()[-1]
    assert event.topic == SYSTEM_TOPICS[KV_TTL_EXPIRED]
    assert (event.wall_ms, event.data[2]) == (due + HOUR_MS, due + HOUR_MS)


def test_clock_correction_affects_absolute_times_but_not_delays() -> None:
    """When the clock is corrected forward, events with an absolute time in the skipped period are
    due at once, while relative delays run their full length."""
    driver = Driver()
    now = driver.wall_ms
    driver.do("publish_later", "t", None, b"delay", None, None, None, 1_000)
    driver.do("publish_later", "t", None, b"at", None, None, None, None, now + 1_000)
    driver.do("publish_later", "t", None, b"tomorrow", None, None, None, None, now + 24 * HOUR_MS)
    assert delayed.next_due(driver.connection) == now + 1_000
    driver.do("clock.correct", HOUR_MS)
    assert delayed.next_due(driver.connection) == now + 1_000 - HOUR_MS
    page, _ = delayed.page(driver.connection, 0, 9)
    assert [one.due_ms - now for one in page] == [1_000 + HOUR_MS, 1_000, 24 * HOUR_MS]
    assert driver.do("delayed.publish", now, 10) == 1
    assert driver.events()[-1].data[0] == b"at"
    driver.do("clock.correct", 0)
    driver.wall_ms += 1_000
    assert driver.do("delayed.publish", driver.wall_ms, 10) == 1
    assert driver.events()[-1].data[0] == b"delay"
    assert driver.do("delayed.cancel", 3) is True
    assert delayed.next_due(driver.connection) is None


def test_absolute_time_is_met_after_the_clock_is_set_back() -> None:
    """After the clock is set back, an absolute time is met exactly, though event timestamps
    stall."""
    driver = Driver()
    now = driver.wall_ms
    driver.do("clock.correct", HOUR_MS)
    driver.do("clock.correct", 0)
    driver.do("publish_later", "t", None, b"", None, None, None, None, now + 500)
    driver.wall_ms += 499
    assert driver.do("delayed.publish", driver.wall_ms, 10) == 0
    driver.wall_ms += 1
    assert driver.do("delayed.publish", driver.wall_ms, 10) == 1
    assert driver.events()[-1].wall_ms == now + HOUR_MS


def test_an_older_entry_keeps_its_meaning() -> None:
    """Older entries store absolute times, and cannot correct the clock."""
    driver = Driver()
    due = driver.wall_ms + 9
    later = operations.pack(0, 0, "publish_later", ["t", None, b"", None, None, None, None, due])
    packed = [later, operations.pack(0, 0, "clock.correct", [5])]
    applied = driver.apply(
        bytes((REGULAR,)) + operations.seal(packed, driver.wall_ms, driver.elapsed_ms, 3)
    )
    assert applied.results[0] == 1
    assert applied.results[1].code == "unknown_operation"
    assert driver.rows()["delayed_times"] == []
    assert driver.rows()["delayed_events"][0][1] == due
