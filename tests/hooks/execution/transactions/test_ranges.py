"""Ranges in a store, and their validation by the state machine."""

import inspect
from annotationlib import Format
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.core.machine import indexed_records
from hooks.execution.transactions.uncommitted import Chain, Uncommitted
from tests.hooks.execution.transactions.fleet import Cluster, Context
from tests.hooks.execution.transactions.partition_owner import WRITE, Owner
from tremula import AsyncStore, Index, Store, delete, put
from tremula.limits.keys import MIB, TRANSACTION_RANGE_KEYS_MAX
from tremula.runtime.api.async_store import AsyncStoreCollection
from tremula.runtime.api.earlier import Earlier, LocalValues
from tremula.runtime.api.store import reads_of
from tremula.runtime.api.store_collection import StoreCollection
from tremula.runtime.tasks.coroutines import finish
from tremula.values.read_sets import CHECK, CONFLICT

KEYS = st.sampled_from(["a", "b", "b\0", "b/1", "b/2", "c", "d", "\uffff", "\U00010000"])
BOUNDS = KEYS | st.just("")
CHANGES = st.dictionaries(KEYS, st.sampled_from([None, b"1", b"2"]))


def write(cluster: Cluster, changes: dict[str, bytes | None]) -> None:
    for key, value in changes.items():
        cluster.do("delete", key) if value is None else cluster.do("put", key, value)


def store_of(cluster: Cluster) -> Store:
    values = LocalValues()
    values.read_range = cluster.read_range
    return Store(lambda: None, values, is_async=False)


@pytest.mark.slow
@settings(max_examples=80, deadline=None)
@given(st.tuples(*[CHANGES] * 4), BOUNDS, BOUNDS, st.none() | st.integers(1, 5))
def test_a_range_agrees_with_a_model(layers: Any, start: str, end: str, limit: int | None) -> None:
    """It sees earlier and own writes, and a later write that changes its result is a conflict."""
    committed, earlier, own, later = layers

    def expected(values: dict[str, bytes | None]) -> list[Any]:
        rows = sorted((key, value) for key, value in (values | own).items() if value)
        return [row for row in rows if start <= row[0] and (not end or row[0] < end)]

    cluster = Cluster()
    write(cluster, committed)
    ranging, counting = (Context(cluster, Earlier(1, earlier), 1).store for _ in range(2))
    for store in (ranging, counting):
        for key, value in own.items():
            store.delete(key) if value is None else store.put(key, value)
    before = expected(committed | earlier)
    assert [*finish(ranging.range(start, end, limit=limit, type=bytes)).items()] == before[:limit]
    assert finish(counting.count(start, end)) == len(before)
    write(cluster, earlier)
    assert cluster.do(CHECK, reads_of(ranging) + reads_of(counting)) is None
    write(cluster, later)
    after = expected(committed | earlier | later)
    assert after[:limit] == before[:limit] or cluster.do(CHECK, reads_of(ranging)).code == CONFLICT
    assert len(after) == len(before) or cluster.do(CHECK, reads_of(counting)).code == CONFLICT


def test_only_what_was_read_can_conflict() -> None:
    """That excludes keys beyond a limit, and the values of a count. It includes an expiry."""
    cluster = Cluster()
    cluster.do("put", "a/1", b"1", 1_000)
    write(cluster, {"a/0": b"0", "b/1": b"1"})
    store = store_of(cluster)
    store.increment("a/1", 2)
    assert store.range(prefix="a/", after="a/0", limit=1) == {"a/1": 3}
    assert (store.count(prefix="b/"), store.get("a/1")) == (1, 3)
    write(cluster, {"a/0": None, "a/2": b"2", "b/1": b"other"})
    assert cluster.do(CHECK, reads_of(store)) is None
    cluster.wall_ms += 1_000
    cluster.elapsed_ms += 1_000
    assert cluster.do(CHECK, reads_of(store)).code == CONFLICT


@pytest.mark.slow
def test_the_limits_hold_for_all_ranges_together() -> None:
    """The largest range commits, and a checkpoint with several of them must be split."""
    owner = Owner()
    owner.do("batch", [["put", f"k/{n}", b""] for n in range(TRANSACTION_RANGE_KEYS_MAX)])
    write(owner, {f"large/{n}": bytes(MIB) for n in range(5)})
    store = store_of(owner)
    for read in (store.count, lambda: store.range(prefix="large/")):
        with pytest.raises(ValueError, match="at most 10000 keys"):
            read()
    assert store.count(prefix="k/") == store.count(prefix="k/") == TRANSACTION_RANGE_KEYS_MAX
    with pytest.raises(ValueError, match="at most 10000 keys"):
        store.range(limit=1)
    unit = [[CHECK, [reads_of(store)]], WRITE]
    assert owner.checkpoint(dict.fromkeys(owner.sent, unit)) == "too_costly"
    assert owner.checkpoint({owner.sent[0]: unit}) == {}


@pytest.mark.parametrize(
    "found",
    [[], [None, 0, 0, b""], ["", -1, 0, b""], ["", 10_001, 0, b""], ["x" * 2_000, 0, 0, b""]],
)
def test_a_malformed_range_is_rejected(found: list[Any]) -> None:
    """A worker may send any shape."""
    assert Cluster().do(CHECK, [["a", found]]).code == "malformed"


@pytest.mark.parametrize(
    "effect",
    [
        [CHECK, [[["a", ["b", 0, 0, b""]]]]],
        [CHECK, [[["a", None]] * 101]],
        ["put", ["a", b"", None, None, None, True]],
        ["batch", [[["increment", "a", 1, 1_000, None]]]],
    ],
)
def test_an_older_entry_rejects_the_newer_forms(effect: list[Any]) -> None:
    """Apply must respond as the release that wrote it."""
    assert Owner(version=13).do(effect[0], *effect[1]).code == "malformed"


def test_the_async_types_have_the_same_methods() -> None:
    """Type checkers read them instead of the classes."""
    for real, declared in (Store, AsyncStore), (StoreCollection, AsyncStoreCollection):
        names = {name for name in vars(real) if name[0] != "_"}
        assert names == {name for name in vars(declared) if name[0] != "_"}
        for name in names - {"records", "get", "get_many", "range"}:  # a property, and overloads
            first, second = (
                inspect.signature(vars(each)[name], annotation_format=Format.STRING)
                for each in (real, declared)
            )
            assert first.parameters == second.parameters


def test_the_node_compares_ranges_before_the_commit() -> None:
    """It does so with uncommitted writes, and for an attempt that has failed."""
    cluster = Cluster()
    store = store_of(cluster)
    store.count(prefix="a/")
    uncommitted = Uncommitted(cluster, by_partition=False)
    for effect, changed in (put("b", 1), None), (delete("a/1"), None), (put("a/2", 1), "a/2"):
        uncommitted._add_writes(Chain(), [effect])
        assert uncommitted.changed_key(reads_of(store)) == changed
    assert uncommitted.stale_key(reads_of(store)) is None
    cluster.do("put", "a/2", b"1")
    assert uncommitted.stale_key(reads_of(store)) == "a/"


def test_a_record_that_a_store_writes_bypasses_no_index(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node still warns of the next event's plain write."""
    warned: list[str] = []
    monkeypatch.setattr(indexed_records, "_warn", lambda apply, name: warned.append(name))
    owner = Owner()
    owner.do("put", "c#schema#", b'{"n": 1}')
    record = ["put", ["c#records#a#", b"1"]]
    check = [CHECK, [[["c#schema#", b'{"n": 1}']]]]
    assert owner.checkpoint({owner.sent[0]: [check, record], owner.sent[1]: [record]}) == {}
    assert warned == ["c#"]


def test_a_collection_that_is_created_between_two_reads_is_a_conflict() -> None:
    """Its index does not seem to need a backfill."""
    cluster = Cluster()
    store = Context(cluster, Earlier(1, {}), 1).store
    assert finish(store.get("c#schema#")) is None
    write(cluster, {"c#schema#": b"{}", "c#records#a#": b"1"})
    assert finish(store.collection("c", [Index("number", int)]).lookup("number", 2)) == []
    assert cluster.do(CHECK, reads_of(store)).code == CONFLICT
