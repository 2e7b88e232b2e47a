"""Partition the nodes of a real cluster, without privileges.

Each node's peer address is a relay. A partition holds back the data between one node and the
others and closes nothing, as a broken link does. Clients still reach every node.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import trio

from tests.harness.ports import HOST, free_port_numbers
from tests.harness.processes import RealCluster


class Network:
    """The links between the nodes."""

    def __init__(self, cluster: RealCluster) -> None:
        self._cluster = cluster
        self._isolated: str | None = None
        self._healed = trio.Event()

    def isolate(self, label: str) -> None:
        self._isolated = label

    def heal(self) -> None:
        self._isolated = None
        self._healed.set()
        self._healed = trio.Event()

    async def relay(self, target: str, incoming: trio.SocketStream) -> None:
        """Relay one connection to a node."""
        with suppress(OSError):  # one of the two nodes is down
            ends = target, self._owner(incoming)
            outgoing = await trio.open_tcp_stream(HOST, self._cluster.nodes[target].ports.peer)
            async with outgoing, trio.open_nursery() as nursery:
                for pair in ((incoming, outgoing), (outgoing, incoming)):
                    nursery.start_soon(self._copy, *pair, ends, nursery.cancel_scope)

    async def _copy(
        self,
        source: trio.SocketStream,
        target: trio.SocketStream,
        ends: tuple[str, str],
        both: trio.CancelScope,
    ) -> None:
        with suppress(trio.BrokenResourceError):
            while True:
                data = await source.receive_some()
                while self._isolated in ends:
                    await self._healed.wait()
                if not data:
                    break
                await target.send_all(data)
        both.cancel()

    def _owner(self, incoming: trio.SocketStream) -> str:
        """Return the node that opened a connection. Raises OSError if it is gone."""
        port = f":{incoming.socket.getpeername()[1]:04X}"
        rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
        sockets = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(port)}
        for label, node in self._cluster.nodes.items():
            for descriptor in Path(f"/proc/{node.pid}/fd").glob("*") if node.running else ():
                with suppress(FileNotFoundError):
                    if os.readlink(descriptor) in sockets:
                        return label
        raise ConnectionResetError


@asynccontextmanager
async def open_network(cluster: RealCluster) -> AsyncIterator[Network]:
    """Put relays between the nodes of a cluster that has not started yet."""
    network = Network(cluster)
    relays = dict(zip(cluster.nodes, free_port_numbers(len(cluster.nodes)), strict=True))
    async with trio.open_nursery() as nursery:
        for label, port in relays.items():
            cluster.nodes[label].peers = relays
            serve = partial(trio.serve_tcp, partial(network.relay, label), port, host=HOST)
            await nursery.start(serve)
        yield network
        nursery.cancel_scope.cancel()
