"""Reserve loopback ports for test nodes, and check whether a server listens on one."""

import random
import socket
from collections.abc import Iterator
from typing import Final, NamedTuple

HOST: Final = "127.0.0.1"
# Below the kernel's ephemeral range. Otherwise a peer's outgoing connection could take the port of
# a node that is down.
PORTS: Final = range(12_000, 30_000)
BLOCK_PORTS: Final = 300


class Ports(NamedTuple):
    """The loopback ports of one node."""

    client: int
    peer: int
    http: int


def free_ports() -> Ports:
    """Return three free ports that were not returned before."""
    return Ports(*free_port_numbers(3))


def free_port_numbers(count: int) -> list[int]:
    """Return `count` free ports that were not returned before."""
    found: list[int] = []
    while len(found) < count:
        port = next(_RESERVED_PORTS)
        try:
            socket.create_server((HOST, port)).close()
        except OSError:
            continue
        found.append(port)
    return found


def _reserved_ports() -> Iterator[int]:
    """Yield ports that no other test process uses.

    Each process reserves blocks of ports by listening on the first port of each block.
    """
    blocks = PORTS[::BLOCK_PORTS]
    for first in random.sample(blocks, len(blocks)):
        try:
            socket.create_server((HOST, first)).detach()  # stays open until this process exits
        except OSError:
            continue
        yield from range(first + 1, first + BLOCK_PORTS)
    raise AssertionError(f"all ports from {PORTS.start} to {PORTS.stop} are taken by other tests")


_RESERVED_PORTS: Final = _reserved_ports()


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
