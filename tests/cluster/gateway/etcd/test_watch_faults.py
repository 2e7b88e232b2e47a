"""Watches of real nodes, while processes die and watchers stall."""

import os
import signal
from contextlib import closing
from pathlib import Path

import pytest
import trio

from benchmarks.peers.grpc_wire import CallFailed, GrpcConnection
from cluster.features.etcd.watch_stream import ServedWatches
from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.watch_backlog import WATCH_BACKLOG_BYTES_MAX
from tests.cluster.gateway.etcd.streams import WatchCall
from tests.harness.etcd.ports import HOST, JsonClient, add_etcd_ports, live_port
from tests.harness.processes import RealCluster
from tests.harness.waiting import until_sync
from tremula import effects
from tremula.limits.keys import VALUE_BYTES_MAX

KEYS = [b"k/a", b"k/b", b"k/c"]


def follow(port: int, start: int, transactions: int) -> list[bytes]:
    """Return the values of transactions, and resume after a failure as etcd's clients do."""
    values: list[bytes] = []
    while len(values) < transactions:
        until_sync(JsonClient(port).is_healthy)
        try:
            with closing(WatchCall(port)) as call:
                call.create(b"k/", range_end=b"k0", start_revision=start)
                while len(values) < transactions:
                    events = call.receive().events
                    assert [each.kv.key for each in events] == KEYS * (len(events) // len(KEYS))
                    values += [each.kv.value for each in events[:: len(KEYS)]]
                    start = events[-1].kv.mod_revision + 1
        except CallFailed, OSError:
            pass
    return values


async def restart_port(cluster: RealCluster, label: str, port: int) -> None:
    """Kill the process of a node's etcd port, and wait for its successor."""
    status = await cluster.status(label)
    assert status is not None
    os.kill(process := status["etcd"]["process"], signal.SIGKILL)
    await trio.to_thread.run_sync(
        until_sync, lambda: not Path(f"/proc/{process}").exists() and JsonClient(port).is_healthy()
    )


@pytest.mark.slow
async def test_a_watch_gets_each_transaction_once_across_failures(tmp_path: Path) -> None:
    """The process of its port is killed, and later the leader."""
    cluster = RealCluster(tmp_path, ["a", "b", "c"])
    ports, values = add_etcd_ports(cluster), [b"%d" % number for number in range(60)]
    async with cluster, cluster.client() as client, trio.open_nursery() as nursery:
        leader = await cluster.leader()
        follower = next(label for label in ports if label != leader)
        await trio.to_thread.run_sync(until_sync, JsonClient(ports[follower]).is_healthy)
        start = await client.put("start", b"")

        async def write() -> None:
            for value in values:
                await client.txn([], [effects.put(key.decode(), value) for key in KEYS])
                if value == b"20":
                    await restart_port(cluster, follower, ports[follower])
                elif value == b"40":
                    await cluster.kill(leader)

        nursery.start_soon(write)
        assert await trio.to_thread.run_sync(follow, ports[follower], start, len(values)) == values


@pytest.mark.full
def test_watchers_that_read_all_get_a_change_that_overflows_the_backlog(tmp_path: Path) -> None:
    """They take turns."""
    count = 2 * WATCH_BACKLOG_BYTES_MAX // VALUE_BYTES_MAX
    request = pb.WatchRequest(create_request={"key": b"large"}).SerializeToString()
    with live_port(tmp_path) as port, closing(GrpcConnection(HOST, port.etcd.port)) as watchers:
        waiting = {
            watchers.open_stream(b"/etcdserverpb.Watch/Watch", request) for _ in range(count)
        }
        watchers.flush()
        until_sync(lambda: len(port.node.server.components[ServedWatches].index.all()) == count)
        port.client.put("large", bytes(VALUE_BYTES_MAX))
        while waiting:
            for stream, data in watchers.receive():
                if pb.WatchResponse.FromString(data).events:
                    waiting.remove(stream)
            assert not watchers.failed


@pytest.mark.full
def test_many_stalled_watchers_are_closed_before_they_exhaust_memory(tmp_path: Path) -> None:
    """A watcher that reads is not affected."""
    count = 2 * WATCH_BACKLOG_BYTES_MAX // VALUE_BYTES_MAX
    request = pb.WatchRequest(create_request={"key": b"large"}).SerializeToString()
    with (
        live_port(tmp_path) as port,
        closing(WatchCall(port.etcd.port)) as reader,
        closing(GrpcConnection(HOST, port.etcd.port)) as stalled,
    ):
        reader.create(b"large")
        for _ in range(count):
            stalled.open_stream(b"/etcdserverpb.Watch/Watch", request)
        stalled.flush()
        until_sync(lambda: len(port.node.server.components[ServedWatches].index.all()) == count + 1)
        for _ in range(20):
            revision = port.client.put("large", bytes(VALUE_BYTES_MAX))
            assert [each.kv.mod_revision for each in reader.receive().events] == [revision]
        until_sync(lambda: len(port.node.server.streams.active) <= count // 2 + 2)
