"""Tests that a key is invisible from the first entry whose clock reaches its expiry time."""

from pathlib import Path
from typing import Any

from cluster.core.machine import kv_table, operations, state
from cluster.core.machine.operations import REGULAR
from tests.harness.entries import Driver, put


def expired(path: str | Path = ":memory:") -> Driver:
    """Return a driver with a live key "b" and an expired key "a" that is not yet removed."""
    driver = Driver(path)
    driver.do("put", "a", b"1", 1_000)
    driver.do("put", "b", b"2")
    driver.wall_ms += 1_000
    driver.do("publish", "t", None, b"")
    assert kv_table.get(driver.connection, "a") is not None
    return driver


def test_reads_omit_an_expired_key(tmp_path: Path) -> None:
    """Get, range and count all omit an expired key, before and after a restart."""
    driver = expired(tmp_path / "state.db")
    for _ in range(2):
        over_ms = driver.machine.expired_until_ms
        assert state.expired_until_ms(driver.connection) == over_ms
        assert driver.machine.get("a") is None
        assert driver.machine.get("b") is not None
        rows, more = kv_table.range_(driver.connection, "", "", 1, expired_until_ms=over_ms)
        assert ([row.key for row in rows], more) == (["b"], False)
        assert kv_table.count(driver.connection, "", "", over_ms) == 1
        assert kv_table.count(driver.connection, "a", None, over_ms) == 0
        driver.reopen()


def test_transactions_omit_an_expired_key() -> None:
    """A transaction's reads and comparisons treat a key as missing once its entry's clock expires
    it."""
    driver = expired()
    compares: list[Any] = [["a", "exists", "=", False], ["a", "mod_revision", "=", 0]]
    assert driver.do("txn", compares, [["get", "a"], ["range", "", "", 1]]) == [
        True,
        [None, [[["b", b"2", 2, 2, 1, None]], False]],
    ]
    assert driver.do("txn", [["a", "value", "=", b"1"]], []) == [False, []]


def test_put_recreates_an_expired_key_after_its_expiry_event() -> None:
    """A put treats an expired key as missing, and emits the expiry event before the write event."""
    driver = expired()
    assert driver.do("put", "a", b"", None, 1).code == "revision_mismatch"
    assert driver.do("put", "a", b"3", None, 0, actor="ann") == 5
    assert driver.machine.get("a") == kv_table.KeyRow("a", b"3", 5, 5, 1, None)
    assert [(event.topic, event.actor) for event in driver.events(4)] == [
        ("hooks.kv.ttl_expired", "system"),
        ("hooks.kv.write_committed", "ann"),
    ]
    assert driver.do("kv.expire", driver.wall_ms) == 0


def test_batch_revisions_stay_contiguous() -> None:
    """Expiry events triggered by a batch come first, so the batch's revisions stay contiguous."""
    driver = expired()
    assert driver.do("batch", [["put", "c", b""], ["put", "a", b""]]) == [5, 2]
    assert [event.key for event in driver.events(4)] == ["a", "c", "a"]


def test_deleting_an_expired_key_does_nothing() -> None:
    """Deleting an expired key does nothing, so its only removal event is `ttl_expired`."""
    driver = expired()
    assert driver.do("delete", "a") == 0
    assert driver.do("kv.expire", driver.wall_ms) == 1
    assert driver.events()[-1].topic == "hooks.kv.ttl_expired"


def test_older_entries_still_see_an_expired_key() -> None:
    """Older entries still see an expired key, so old and new releases reach the same state."""
    driver = Driver()
    entries: list[tuple[int, bytes]] = [
        (1_000, put("a", b"1", 10)),
        (1_010, put("a", b"2", None, 1)),
        (1_010, operations.pack(0, 0, "txn", [[["a", "version", "=", 2]], []])),
    ]
    results = [
        driver.apply(bytes((REGULAR,)) + operations.seal([operation], now, now, 3)).results[0]
        for now, operation in entries
    ]
    assert results == [1, 2, [True, []]]
    assert driver.machine.expired_until_ms == 0
