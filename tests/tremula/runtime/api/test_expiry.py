"""A put after a read of a key with a TTL says what becomes of the TTL, or is refused."""

from collections.abc import Callable
from itertools import count
from time import time
from typing import Any

import pytest

from tremula import Change, HazardError, HookContext, Store, hook, put, txn
from tremula.runtime.api.earlier import Earlier, SeriesState
from tremula.runtime.api.store import close
from tremula.testing import FakeCluster

READS: list[Callable[[Store], object]] = [
    lambda store: store.get("k"),
    lambda store: store.get_many(["k", "other"], int),
    lambda store: store.range(prefix="k"),
]


def run(cluster: FakeCluster, function: Callable[[HookContext], Any], key: str = "k") -> int | None:
    """Run a function as a hook, and return the hours of the TTL that a key has afterwards."""

    @hook("go")
    def go(context: HookContext) -> Any:
        return function(context)

    cluster.client.publish("go", b"")
    cluster.run_hooks(go)
    return ttl_hours(cluster, key)


def ttl_hours(cluster: FakeCluster, key: str) -> int | None:
    expires_ms = cluster.client.get(key).expires_ms
    return expires_ms and round((expires_ms / 1000 - time()) / 3600)


@pytest.mark.parametrize("read", READS, ids=count())
@pytest.mark.parametrize(
    "write",
    [
        lambda store, **options: store.put("k", 2, **options),
        lambda store, **options: put("k", 2, **options),
        lambda store, **options: txn([], [put("k", 2, **options)]),
    ],
    ids=["store", "returned", "nested"],
)
def test_a_put_after_a_read_chooses(read: Any, write: Any, fake_cluster: FakeCluster) -> None:
    """The error shows the choices."""

    def update(**options: Any) -> int | None:
        def function(context: HookContext) -> Any:
            read(context.store)
            return write(context.store, **options)

        return run(fake_cluster, function)

    fake_cluster.client.put("k", 1, ttl="1h")
    assert update(keep_ttl=True) == 1
    assert update(ttl="2h") == 2
    assert update(keep_ttl=False) is None
    assert update() is None
    fake_cluster.client.put("k", 1, ttl="1h")
    with pytest.raises(HazardError, match=r"keep_ttl=True.*keep_ttl=False.*ttl or lease"):
        update()
    assert (fake_cluster.client.get("k", int), ttl_hours(fake_cluster, "k")) == (1, 1)


STEPS: dict[str, Callable[[Store], object]] = {
    "get": lambda store: store.get("k"),
    "count": lambda store: store.count(),
    "delete": lambda store: store.delete("k"),
    "add": lambda store: store.increment("k", ttl="1h"),
    "expire": lambda store: store.put("k", 1, ttl="1h"),
    "keep": lambda store: store.put("k", 1, keep_ttl=True),
    "persist": lambda store: store.put("k", 1, keep_ttl=False),
    "put": lambda store: store.put("k", 1),
}


@pytest.mark.parametrize(
    ("stored", "steps", "is_refused"),
    [
        ("expiring", "put", False),
        ("expiring", "count put", False),
        ("expiring", "put get put", False),
        ("expiring", "get delete put", False),
        ("expiring", "get persist put", False),
        ("expiring", "get keep put", True),
        ("expiring", "add get put", True),
        ("permanent", "add get put", False),
        ("permanent", "expire put", False),
        ("permanent", "expire get put", True),
        ("missing", "get put", False),
        ("missing", "add get put", True),
    ],
)
def test_the_own_writes_of_an_attempt_count(
    stored: str, steps: str, is_refused: bool, fake_cluster: FakeCluster
) -> None:
    """A put that is accepted makes the key permanent."""

    def function(context: HookContext) -> None:
        for step in steps.split():
            STEPS[step](context.store)

    if stored != "missing":
        fake_cluster.client.put("k", 1, ttl="1h" if stored == "expiring" else None)
    if is_refused:
        with pytest.raises(HazardError, match="permanent"):
            run(fake_cluster, function)
    else:
        assert run(fake_cluster, function) is None


def test_a_record_of_a_collection_chooses_too(fake_cluster: FakeCluster) -> None:
    """So does a client's `update`. A put without a read replaces the record."""
    seats = fake_cluster.client.collection("seats")
    key = seats.records.pack(1)
    seats.put(1, 0)
    fake_cluster.client.put(key, 0, ttl="1h")

    def in_hook(function: Callable[[Any], object]) -> int | None:
        def call(context: HookContext) -> None:
            function(context.store.collection("seats"))

        return run(fake_cluster, call, key)

    with pytest.raises(HazardError, match="permanent"):
        seats.update(1, abs)
    seats.update(1, abs, keep_ttl=True)
    assert in_hook(lambda seats: seats.update(1, abs, keep_ttl=True)) == 1
    assert in_hook(lambda seats: seats.put(1, 5)) is None
    fake_cluster.client.put(key, 0, ttl="1h")
    for refused in (
        lambda seats: seats.update(1, abs),
        lambda seats: seats.put(1, seats.get(1).value),
        lambda seats: seats.put(1, seats.scan()[0].value),
    ):
        with pytest.raises(HazardError, match="permanent"):
            in_hook(refused)
    seats.update(1, abs, keep_ttl=False)
    assert ttl_hours(fake_cluster, key) is None


def test_a_ttl_that_is_added_after_the_read_stays(fake_cluster: FakeCluster) -> None:
    """The value is the same, so the commit sees no conflict."""

    def function(context: HookContext) -> None:
        value = context.store.get("k", int)
        fake_cluster.client.put("k", value, ttl="1h")
        context.store.put("k", 2)

    fake_cluster.client.put("k", 1)
    assert run(fake_cluster, function) == 1


@pytest.mark.parametrize("steps", ["keep", "get keep"])
@pytest.mark.parametrize("exists", [False, True])
def test_a_series_knows_what_keep_ttl_has_left(
    exists: bool, steps: str, fake_cluster: FakeCluster
) -> None:
    """Otherwise it supplies no values, and the next event reads the committed key."""
    if exists:
        fake_cluster.client.put("k", 0, ttl="1h")
    series = SeriesState(Earlier(values={}))
    store = Store(lambda: fake_cluster.client, {}, is_async=False, expiring=series.current.expiring)
    if "get" in steps:
        store.get("k")
    store.put("k", 1, ttl="1h", keep_ttl=True)
    series.advance(1, close(store), 1)
    if "get" in steps:
        assert series.current == Earlier(1, {"k": b"1"}, {"k"})
    else:
        assert series.current.values is None


def test_a_hook_on_keys_gets_none(fake_cluster: FakeCluster) -> None:
    """Its reason tells that from a deletion."""
    seen = []

    @hook(keys="k")
    def watch(context: HookContext, change: Change[int]) -> None:
        seen.append((change.new, change.reason))

    fake_cluster.client.put("k", None)
    fake_cluster.run_hooks(watch)
    assert seen == [(None, "existing")]
