"""A key whose time is over is found by nobody, from the entry on whose clock says so."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from cluster.machine import kv, operations, state
from cluster.machine.operations import REGULAR
from tests.cluster.entries import Driver, put


def expired(path: str | Path = ":memory:") -> Driver:
    """A state with the keys "a", which is over, and "b"; nobody has removed "a" yet."""
    driver = Driver(path)
    driver.do("put", "a", b"1", 1_000)
    driver.do("put", "b", b"2")
    driver.wall_ms += 1_000
    driver.do("publish", "t", None, b"")
    assert kv.get(driver.connection, "a") is not None
    return driver


def test_no_read_shows_it(tmp_path: Path) -> None:
    """Neither a get, nor a range, nor a count, nor any of them after a restart."""
    driver = expired(tmp_path / "state.db")
    for _ in range(2):
        over_ms = driver.machine.over_ms
        assert state.over_ms(driver.connection) == over_ms
        assert driver.machine.get("a") is None
        assert driver.machine.get("b") is not None
        rows, more = kv.range_(driver.connection, "", "", 1, over_ms=over_ms)
        assert ([row.key for row in rows], more) == (["b"], False)
        assert kv.count(driver.connection, "", "", over_ms) == 1
        assert kv.count(driver.connection, "a", None, over_ms) == 0
        driver.reopen()


def test_no_transaction_finds_it() -> None:
    """Its reads and its compares go by the clock of their own entry."""
    driver = expired()
    compares: list[Any] = [["a", "exists", "=", False], ["a", "mod_revision", "=", 0]]
    assert driver.do("txn", compares, [["get", "a"], ["range", "", "", 1]]) == [
        True,
        [None, [[["b", b"2", 2, 2, 1, None]], False]],
    ]
    assert driver.do("txn", [["a", "value", "=", b"1"]], []) == [False, []]


def test_a_put_begins_it_anew_behind_the_event_of_its_end() -> None:
    """Whoever expects that there is no key is right, and watchers hear of both."""
    driver = expired()
    assert driver.do("put", "a", b"", None, 1).code == "revision_mismatch"
    assert driver.do("put", "a", b"3", None, 0, actor="ann") == 5
    assert driver.machine.get("a") == kv.Row("a", b"3", 5, 5, 1, None)
    assert [(event.topic, event.actor) for event in driver.events(4)] == [
        ("hooks.kv.ttl_expired", "system"),
        ("hooks.kv.write_committed", "ann"),
    ]
    assert driver.do("kv.expire", driver.wall_ms) == 0


def test_a_batch_has_its_revisions_to_itself() -> None:
    """Keys that end because of it do so before its first change."""
    driver = expired()
    assert driver.do("batch", [["put", "c", b""], ["put", "a", b""]]) == [5, 2]
    assert [event.key for event in driver.events(4)] == ["a", "c", "a"]


def test_a_delete_finds_nothing_and_leaves_the_end_to_the_clock() -> None:
    """One event says that it is gone, and what for."""
    driver = expired()
    assert driver.do("delete", "a") == 0
    assert driver.do("kv.expire", driver.wall_ms) == 1
    assert driver.events()[-1].topic == "hooks.kv.ttl_expired"


def test_entries_of_older_releases_go_on_finding_it() -> None:
    """Nodes of both releases apply them, and come to the same state."""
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
    assert driver.machine.over_ms == 0
