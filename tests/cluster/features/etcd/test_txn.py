"""What `etcd.txn` rejects, and how it is weighed."""

import tracemalloc
from typing import Any

import pytest

from cluster.core.machine.operations import pack
from cluster.core.machine.weights import weigh
from cluster.core.raft.entry_format import VERSION
from cluster.core.raft.proposals import ROWS_WEIGHT
from cluster.features.etcd import txn
from cluster.features.etcd.items import problem
from cluster.features.vetoes.operations import WITH_VERDICT
from tests.cluster.features.etcd.model import put, with_history
from tremula.limits.keys import ETCD_DELETED_KEYS_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX

GET = ["range", b"a", b"", None]


def nested(*success: Any, failure: Any = ()) -> list[Any]:
    """Return a nested transaction without compares."""
    return ["txn", [], list(success), list(failure)]


@pytest.mark.parametrize(
    ("items", "reason"),
    [
        ([put(b"")], "empty_key"),
        ([put(b"\xff")], "invalid_key"),
        ([put(b"k" * (KEY_BYTES_MAX + 1))], "limit_exceeded"),
        ([put(b"k", bytes(VALUE_BYTES_MAX + 1))], "limit_exceeded"),
        ([put(b"new")], "duplicate_key"),
        ([nested(failure=[put(b"new")])], "duplicate_key"),
        ([["delete", b"m", b"o", False]], "duplicate_key"),
        ([put(b"k", None)], "key_not_found"),
        ([put(b"k", b"", None)], "key_not_found"),
        ([put(b"k", b"", 9)], "unknown_lease"),
        ([put(b"k", b"", -9)], "unknown_lease"),
        ([["range", b"a", b"", {"revision": 1}]], "revision_compacted"),
        ([["range", b"a", b"", {"revision": 4}]], "future_revision"),
        ([["range", b"a", b"", {"limit": "1"}]], "malformed"),
        ([["range", b"a", b"", {"limit": 2**64 - 1}]], "malformed"),
        ([["put", "k", b"", 0, False]], "malformed"),
        ([GET] * 128, "too_many_operations"),
        ([nested(*[GET] * 127)], "too_many_operations"),
        ([nested(*[GET] * 100)] * 10, "too_many_operations"),
        ([GET] * 5, "limit_exceeded"),
    ],
)
def test_a_rejected_transaction_changes_nothing(items: list[Any], reason: str) -> None:
    """Not even through the put that comes first."""
    driver = with_history()
    driver.do("etcd.compact", driver.do("put", "a", bytes(1 << 20)))
    before = driver.rows(), driver.machine.history_bounds
    assert driver.do("etcd.txn", [], [put(b"new"), *items]).code == reason
    assert (driver.rows(), driver.machine.history_bounds) == before


def test_an_operand_may_exceed_the_integers_of_sqlite() -> None:
    """msgpack carries one bit more."""
    driver = with_history()
    driver.do("put", "k", b"")
    compares = ([[b"k", b"", "mod", operator, 2**64 - 1]] for operator in ("<", "!=", "=", ">"))
    assert [driver.do("etcd.txn", each, [])[2] for each in compares] == [True, True, False, False]


def test_both_branches_may_put_one_key() -> None:
    """Only one of them runs."""
    assert with_history().do("etcd.txn", [], [nested(put(b"k"), failure=[put(b"k")])])[2]


def test_the_check_for_duplicates_does_not_copy_a_deleted_key() -> None:
    """Such a key has no limit, and is compared with each put."""
    items = [["delete", bytes(1 << 20), b"", False], put(b"k")]
    tracemalloc.start()
    try:
        assert problem([], items, [], VERSION) is None
        assert tracemalloc.get_traced_memory()[1] < 1 << 19
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_a_deleted_range_is_bounded() -> None:
    """A range with one key less is deleted at one revision."""
    driver = with_history()
    driver.do("batch", [["put", f"k{n}", b""] for n in range(ETCD_DELETED_KEYS_MAX)])
    head = driver.do("put", "z", b"")
    assert driver.do("etcd.txn", [], [["delete", b"k", b"\0", False]]).code == "limit_exceeded"
    (result,) = driver.do("etcd.txn", [], [["delete", b"k", b"z", False]])[3]
    assert result == [head + 1, ETCD_DELETED_KEYS_MAX, []]


@pytest.mark.parametrize(
    ("args", "is_heavy"),
    [
        ([[[b"a", b"", "mod", "=", 0]], [put(b"a")], [GET]], False),
        ([[[b"a", b"b", "mod", "=", 0]], []], True),
        ([[], [nested(["delete", b"a", b"b", False])]], True),
        ([[], [["range", b"a", b"", {"revision": 1}]]], True),
        ([[], [put(b"a", b"", None)]], False),
        ([[], [], [nested(put(b"a", None))]], True),
    ],
)
def test_only_costly_transactions_get_an_entry_each(args: list[Any], is_heavy: bool) -> None:
    """Kubernetes' transactions may share an entry, but kept values could exceed SQLite's limit."""
    for call in ("etcd.txn", args), (WITH_VERDICT, [1, [], [], "etcd.txn", args]):
        assert (weigh(pack(1, 1, *call)) > ROWS_WEIGHT) is is_heavy


@pytest.mark.parametrize("item", [put(b"k", None), ["delete", b"x", b"y", False]])
def test_costly_transactions_do_not_pile_up_events_in_one_entry(
    item: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever the leader has put into it: an entry's events are one row, of at most 1 GB."""
    monkeypatch.setattr(txn, "ETCD_ENTRY_EVENT_BYTES_MAX", 2_500)
    driver = with_history()
    driver.do("put", "k", bytes(1_000))
    operations = [[put(b"k", None)]] * 3 + [[put(b"new"), item], [put(b"plain")]]
    results = driver.entry(*(pack(0, 0, "etcd.txn", [[], each]) for each in operations)).results
    assert [getattr(each, "code", None) for each in results] == [None] * 3 + ["try_again", None]
    assert driver.machine.get("new") is None
    assert driver.do("etcd.txn", [], [item])[2]


@pytest.mark.parametrize("item", [put(b"k", None), put(b"k", b"v", None)])
def test_a_put_keeps_nothing_of_a_key_that_its_transaction_has_deleted(item: list[Any]) -> None:
    """Veto rules have seen the put with the stored value, lease or TTL."""
    driver = with_history()
    driver.do("put", "k", b"old", 60_000)
    assert driver.do("etcd.txn", [], [["delete", b"a", b"\0", False], item]).code == "key_not_found"
