"""Tests for rules that read a key's state when the key is changed twice in a row."""

from functools import partial
from typing import Any

import pytest
import trio

from tests.cluster.client_cluster import client_of, cluster_of
from tests.cluster.features.vetoes.rules import rule
from tremula.effects import delete, put
from tremula.errors import Vetoed

pytestmark = pytest.mark.idle_clock


async def test_twice_in_a_series() -> None:
    """Requests that a client sends together are evaluated in order."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="once", keys="locks/", require="data.is_create")
        await client.put("other", b"")
        results: list[Any] = []
        # the following puts form a series
        client.request_nowait("put", ["another", b""], results.append)
        for number in range(4):
            client.request_nowait("put", ["locks/a", b"%d" % number], results.append)
        while len(results) < 5:
            await client.get("other")
        entry = await client.get("locks/a")
        assert entry is not None
        assert (entry.version, sum(isinstance(each, Vetoed) for each in results)) == (1, 3)


@pytest.mark.parametrize("name", ["batch", "txn"])
async def test_twice_in_one_request(name: str) -> None:
    """Changes in one request are evaluated in order, so the second put is not a create."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="once", keys="locks/", require="data.is_create")
        changes = [put("locks/a", b"1"), put("locks/a", b"2")]
        with pytest.raises(Vetoed):
            await (client.batch(changes) if name == "batch" else client.txn([], changes))


async def test_branches_are_evaluated_independently() -> None:
    """Only one branch of a transaction runs, so each may create the key."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="once", keys="locks/", require="data.is_create")
        assert (await client.txn([], [put("locks/a", b"1")], [put("locks/a", b"2")])).succeeded


async def test_a_put_after_a_delete_is_a_create() -> None:
    """Earlier changes in the request count, including a delete."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await client.put("locks/a", b"0")
        await rule(
            cluster, name="once", keys="locks/", require="data.is_create", operations=["put"]
        )
        await client.batch([delete("locks/a"), put("locks/a", b"1")])


async def test_each_of_many_requests_gets_its_own_result() -> None:
    """Requests that need a rule's function are split up.

    It is missing here, but failures are allowed.
    """
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="asked", keys="a/", ask="checks", on_failure="allow")
        results: dict[int, Any] = {}
        for number in range(100):
            client.request_nowait("put", [f"a/{number}", b""], partial(results.__setitem__, number))
        with trio.fail_after(30):
            while len(results) < 100:
                await client.get("other")
        for number, revision in results.items():
            entry = await client.get(f"a/{number}")
            assert entry is not None
            assert entry.mod_revision == revision
