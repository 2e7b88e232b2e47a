"""A `DefiniteError` means that nothing of the whole call was applied."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio

from tests.cluster.client_cluster import client_of, cluster_of
from tests.cluster.fake_node import FakeNode, requests_of
from tests.harness.paths import ROOT
from tests.harness.waiting import until
from tests.tremula.client.api.multiple_requests import unguarded
from tremula import (
    ConnectionLost,
    Forbidden,
    OutcomeUnknown,
    PartlyApplied,
    open_client,
    put,
    submit,
)
from tremula.client import ClientOptions, TrioClient
from tremula.errors import LeaderChanged
from tremula.records.indexes import Index

REFUSAL = Forbidden("ann", "that was just revoked")
INDEX = Index("n", lambda record: record["n"])
JOBS = [submit("q", "send")] * 1001
CALLS: dict[str, Callable[[TrioClient], Awaitable[object]]] = {
    "submit_many": lambda client: client.submit_many(JOBS),
    "remove": lambda client: client.queue("q").remove(),
    "put": lambda client: client.collection("indexed", [INDEX]).put(2, {"n": 2}),
    "backfill": lambda client: client.collection("plain", [INDEX]).backfill("n"),
    "drop_index": lambda client: client.collection("indexed").drop_index("n"),
}
REVIEWED = {
    "it sends no further request": (
        "etcd/app:__call__",
        "etcd/leases:read",
        "etcd/maintenance:alarm",
        "etcd/maintenance:move_leader",
        "locks/__init__:__aenter__",
        "webhooks/incoming_events:publish_once",
    ),
    "it continues only if the write has changed nothing": (
        "routes/keys:delete",
        "routes/keys:write",
        "records/optimistic:transact",
    ),
    "it catches the later error": ("routes/definitions:define_queue",),
    "the write only prepares a session, a lease or an empty queue": (
        "backend/fetching:fetch",
        "routes/workers:fetch",
        "leases/lease:__aenter__",
    ),
    "the write changes no data": ("etcd/leases:keep_alive", "etcd/maintenance:defragment"),
    "the write only makes a job report its state": (
        "jobs/following:create_ticket",
        "jobs/following:follow",
    ),
    "it runs in the background": (
        "groups/partitioned:run",
        "jobs/heartbeats:run",
        "jobs/member:renew_through",
    ),
}
"""The functions that continue after a write but need no `partly_applied_if`, by reason."""


class Refusing:
    """Lets a node take some writes, and then refuse every request."""

    def __init__(self, node: FakeNode, writes: int) -> None:
        self.left = writes
        self._submit = node.submit
        self._read_index = node.read_index
        vars(node).update(submit=self.submit, read_index=self.read_index)

    def submit(self, operation: bytes, done: Any, is_own: bool = False) -> None:
        if not self.left:
            return done(REFUSAL)
        self.left -= 1
        return self._submit(operation, done)

    def read_index(self, done: Any) -> None:
        return self._read_index(done) if self.left else done(REFUSAL)


@pytest.mark.parametrize("name", CALLS)
@pytest.mark.idle_clock
async def test_a_refusal_is_definite_only_before_the_first_write(name: str) -> None:
    """The refusals begin before the call, or after its first write."""
    async with cluster_of(1) as cluster, client_of(cluster, ClientOptions()) as client:
        await client.collection("plain").put(1, {"n": 1})
        await client.collection("indexed", [INDEX]).put(1, {"n": 1})
        if name == "remove":
            await client.submit_many(JOBS)
        revision = cluster.node.machine.revision
        refusing = Refusing(cluster.node, 0)
        with pytest.raises(Forbidden):
            await CALLS[name](client)
        assert cluster.node.machine.revision == revision
        refusing.left = 1
        if name == "put":  # a record and its entries are one write
            await CALLS[name](client)
            return
        with pytest.raises(PartlyApplied) as raised:
            await CALLS[name](client)
        assert isinstance(raised.value.__cause__, Forbidden)
        assert len(raised.value.done) == (500 if name == "submit_many" else 0)


async def test_a_failed_wait_does_not_deny_the_request() -> None:
    """Its handler runs, although `reply.wait` alone has changed nothing."""

    async def call(client: TrioClient) -> None:
        with pytest.raises(PartlyApplied) as raised:
            await client.emit_and_wait("prices", b"", timeout="1m")
        assert raised.value.done == (cluster.node.machine.revision,)

    async with (
        cluster_of(1) as cluster,
        trio.open_nursery() as nursery,
        client_of(cluster, ClientOptions()) as client,
    ):
        await client.request("ping")
        pending = client.dispatcher.link.pending
        nursery.start_soon(call, client)
        await until(lambda: any(each.name == "reply.wait" for each in pending.values()))


@pytest.mark.idle_clock
@pytest.mark.parametrize("mode", ["competing", "partitioned"])
async def test_an_ack_stays_unknown_if_its_repetition_is_refused(mode: Any) -> None:
    """A consumer repeats it as a new request, of whose first attempt the session knows nothing."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        node = cluster.node
        await client.group("g").create("t", mode=mode)
        await client.publish("t", b"")
        async with client.group("g").consume() as consumer:
            delivery = await anext(consumer)
            apply = node.submit

            def lose_the_response(operation: bytes, done: Any, is_own: bool = False) -> None:
                Refusing(node, 0)
                apply(operation, lambda result: done(LeaderChanged()))

            vars(node).update(submit=lose_the_response)
            with pytest.raises(OutcomeUnknown):
                await delivery.ack([put("k", b"v")])


@pytest.mark.parametrize("name", ["proclaim", "release", "complete"])
async def test_a_write_that_a_close_cuts_short_is_unknown(name: str) -> None:
    """These run in the blocking client's own thread, where the close cancels them."""

    def prepare() -> Callable[[], object]:
        if name == "complete":
            client.submit("q", "send")
            return next(iter(client.jobs("q").__enter__())).complete
        held = client.lock("l").acquire()
        return held.release if name == "release" else partial(held.proclaim, "v")

    def is_waiting() -> bool:
        names = {requests_of(each)[0][1] for each, _ in cluster.node._submitted}
        return bool(names & {"txn", "lock.release", "group.settle", "group.ack"})

    async def close() -> None:
        await until(is_waiting)
        await trio.to_thread.run_sync(client.close)

    async with cluster_of(1) as cluster, trio.open_nursery() as nursery:
        client = open_client(cluster.endpoints)
        write = await trio.to_thread.run_sync(prepare)
        cluster.node.held = True
        nursery.start_soon(close)
        with pytest.raises(ConnectionLost):
            await trio.to_thread.run_sync(write)
        cluster.node.release()


@pytest.mark.slow
def test_every_function_that_continues_after_a_write_is_guarded() -> None:
    """Put the later requests of a new method or route into `partly_applied_if`."""
    found = {
        f"{path.parent.name}/{path.stem}:{name}"
        for folder in ("tremula/client/api", "cluster/gateway")
        for path in (ROOT / folder).rglob("*.py")
        for name in unguarded(path)
    }
    assert found == {name for names in REVIEWED.values() for name in names}
