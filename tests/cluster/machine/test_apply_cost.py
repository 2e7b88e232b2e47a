"""What one request may cost while it is applied: no node does anything else meanwhile."""

from __future__ import annotations

import pytest

from cluster.limits import EXPIRED_BYTES_MAX, TXN_COMPARED_BYTES_MAX, TXN_ROWS_MAX, VALUE_BYTES_MAX
from cluster.machine import kv, operations, transactions
from cluster.machine.operations import REGULAR
from pubsub.limits import EXPIRE_MEMBERSHIPS_MAX
from tests.cluster.entries import Driver

KEYS = 500


def filled() -> Driver:
    """A state with short keys."""
    driver = Driver()
    driver.do("batch", [["put", f"{number:x}", b""] for number in range(KEYS)])
    return driver


def test_a_transaction_looks_at_a_bounded_number_of_rows() -> None:
    """However few bytes ask for them, and however short they are."""
    driver = filled()
    fitting = TXN_ROWS_MAX // KEYS
    assert driver.do("txn", [], [["range", "", "", None, None, True]] * fitting)[0] is True
    refused = driver.do("txn", [], [["put", "x", b""], *[["range", "", ""]] * (fitting + 1)])
    assert (refused.code, str(TXN_ROWS_MAX) in refused.detail) == ("limit_exceeded", True)
    assert driver.machine.get("x") is None


def test_an_older_entry_has_no_such_bound() -> None:
    """Nodes that do not know it apply it, too."""
    driver = filled()
    items = [["range", "", "", None, None, True]] * (TXN_ROWS_MAX // KEYS + 1)
    packed = operations.pack(0, 0, "txn", [[], items])
    applied = driver.apply(bytes((REGULAR,)) + operations.seal([packed], 1, 1, 3))
    assert applied.results[0][0] is True


def test_compares_read_a_bounded_number_of_bytes() -> None:
    """Those of a value; all others read none."""
    driver = Driver()
    driver.do("put", "k", bytes(VALUE_BYTES_MAX))
    many = TXN_COMPARED_BYTES_MAX // VALUE_BYTES_MAX + 1
    assert driver.do("txn", [["k", "version", "=", 1]] * many, []) == [True, []]
    refused = driver.do("txn", [["k", "value", "!=", b""]] * many, [])
    assert refused.code == "limit_exceeded"
    assert driver.do("txn", [["k", "value", "!=", b""]] * (many - 1), []) == [True, []]


def test_ranges_step_over_a_bounded_number_of_expired_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """Those that are over and not removed yet are in the way of each of them."""
    monkeypatch.setattr(transactions, "TXN_OVER_ROWS_MAX", 3 * KEYS)
    driver = Driver()
    driver.do("batch", [["put", f"{number:x}", b"", 1] for number in range(KEYS)])
    driver.wall_ms += 1
    assert driver.do("txn", [], [["range", "", ""]] * 3) == [True, [[[], False]] * 3]
    assert driver.do("txn", [], [["range", "", ""]] * 4).code == "limit_exceeded"


def test_nothing_is_read_for_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    """The results of a handler's transaction are told to none, so its reads are not made."""
    driver = filled()
    driver.do("group.define", "g", "t", 1, "latest", 1)
    driver.do("group.join", "g", "m", 10_000)
    revision = driver.do("publish", "t", None, b"")
    read: list[str] = []
    monkeypatch.setattr(kv, "range_", lambda *args, **more: read.append("range"))
    effect = ["txn", [[], [["range", "", ""], ["get", "1"], ["put", "done", b""]]]]
    row = [0, 1, revision, [], False, 1, []]
    assert driver.do("group.checkpoint", "g", "m", [row], [[0, revision, [effect]]]) == []
    assert driver.machine.get("done") is not None
    assert read == []


def test_large_values_expire_in_smaller_slices() -> None:
    """Each page of a value is freed for itself."""
    driver = Driver()
    fitting = EXPIRED_BYTES_MAX // VALUE_BYTES_MAX
    for number in range(fitting + 1):
        driver.do("put", str(number), bytes(VALUE_BYTES_MAX), 1)
    driver.wall_ms += 1
    assert driver.do("kv.expire", driver.wall_ms) == fitting
    assert driver.do("kv.expire", driver.wall_ms) == 1


def test_a_member_leaves_very_many_groups_in_slices() -> None:
    """What it had leased goes out again at once, as if it never had; its partitions follow."""
    driver = Driver()
    names = [f"g{number:03}" for number in range(EXPIRE_MEMBERSHIPS_MAX + 2)]
    for name in names:
        driver.do("group.define", name, "t", 1, "earliest", 1)
        driver.do("group.join", name, "m", 10_000)
    driver.do("group.define", "z", "t", 1, "earliest", 1, {"mode": "competing"})
    driver.do("group.join", "z", "m", 10_000)
    driver.do("publish", "t", None, b"")
    driver.do("group.fetch", "z", "m", 1, 1_000)

    assert driver.do("group.leave", "m") == len(names) + 1
    assert driver.rows()["competing_waiting"][0][2] == 0, "no attempt counts"
    assert len(driver.rows()["group_members"]) == 3
    assert driver.do("group.expire", driver.elapsed_ms) == 3
    assert driver.rows()["group_sessions"] == []
