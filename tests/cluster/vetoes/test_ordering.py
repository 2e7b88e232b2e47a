"""Rules that look at a key, where one request changes it twice."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import trio

from cluster.errors import Vetoed
from hooks.effects import delete, put
from tests.cluster.client_cluster import client_of, cluster_of
from tests.cluster.vetoes.test_gate import rule

pytestmark = pytest.mark.idle_clock


async def test_twice_in_a_series() -> None:
    """Requests that a client sends together are judged one after the other."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="once", keys="locks/", require="data.is_create")
        await client.put("other", b"")
        answers: list[Any] = []
        client.request_nowait("put", ["another", b""], answers.append)  # the next ones go together
        for number in range(4):
            client.request_nowait("put", ["locks/a", b"%d" % number], answers.append)
        while len(answers) < 5:
            await client.get("other")
        entry = await client.get("locks/a")
        assert entry is not None
        assert (entry.version, sum(isinstance(each, Vetoed) for each in answers)) == (1, 3)


@pytest.mark.parametrize("name", ["batch", "txn"])
async def test_twice_in_one_request(name: str) -> None:
    """So are the changes of one request: the second write makes no key."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="once", keys="locks/", require="data.is_create")
        changes = [put("locks/a", b"1"), put("locks/a", b"2")]
        with pytest.raises(Vetoed):
            await (client.batch(changes) if name == "batch" else client.txn([], changes))


async def test_branches_are_no_order() -> None:
    """Only one branch of a transaction is taken: each may make the key."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="once", keys="locks/", require="data.is_create")
        assert (await client.txn([], [put("locks/a", b"1")], [put("locks/a", b"2")])).succeeded


async def test_a_key_that_is_deleted_first_is_made_anew() -> None:
    """What comes before in the request counts, a deletion too."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await client.put("locks/a", b"0")
        await rule(
            cluster, name="once", keys="locks/", require="data.is_create", operations=["put"]
        )
        await client.batch([delete("locks/a"), put("locks/a", b"1")])


async def test_many_requests_at_once_are_answered_each() -> None:
    """Where code is asked they go on in several parts. Here nobody has it, and it may be so."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="asked", keys="a/", ask="checks", on_failure="allow")
        answers: dict[int, Any] = {}
        for number in range(100):
            client.request_nowait("put", [f"a/{number}", b""], partial(answers.__setitem__, number))
        with trio.fail_after(30):
            while len(answers) < 100:
                await client.get("other")
        for number, revision in answers.items():
            entry = await client.get(f"a/{number}")
            assert entry is not None
            assert entry.mod_revision == revision
