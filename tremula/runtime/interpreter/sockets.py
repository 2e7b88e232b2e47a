"""List this process's sockets by their descriptors, which includes those of C libraries."""

import os
import socket
import stat
import tempfile
from contextlib import suppress
from typing import Any, Final, NamedTuple

_INTERNET: Final = (socket.AF_INET, socket.AF_INET6)


class OpenSocket(NamedTuple):
    descriptor: int
    inode: int
    family: int
    kind: int
    address: Any
    peer: Any  # None unless it is connected

    @property
    def port(self) -> int:
        """Its own port, or 0 if it has none."""
        return int(self.address[1]) if self.family in _INTERNET else 0

    def is_same(self, other: OpenSocket) -> bool:
        """Return whether one may be a duplicate of the other. On macOS, all inodes may be 0."""
        return (self.inode, self.address, self.peer) == (other.inode, other.address, other.peer)

    def describe(self) -> str:
        """Describe a connected socket."""
        if self.family not in _INTERNET:
            return f"a connection to the Unix socket {self.peer or self.address!r}"
        protocol = "TCP" if self.kind == socket.SOCK_STREAM else "UDP"
        host, port, *_ = self.peer
        return f"a {protocol} connection to {f'[{host}]' if ':' in host else host}:{port}"


def open_sockets() -> list[OpenSocket]:
    """Return the Internet and Unix sockets."""
    found = []
    timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)  # or wrapping a socket would make it non-blocking
    try:
        for descriptor in _open_descriptors():
            inode = inode_of(descriptor)
            if inode is not None:
                with suppress(OSError):  # another thread has just closed it
                    found.append(_inspect(descriptor, inode))
    finally:
        socket.setdefaulttimeout(timeout)
    return [each for each in found if each.family in (*_INTERNET, socket.AF_UNIX)]


def inode_of(descriptor: int) -> int | None:
    """Identify a socket. Return None for anything else."""
    with suppress(OSError):
        status = os.fstat(descriptor)
        if stat.S_ISSOCK(status.st_mode):
            return status.st_ino
    return None


def release_ports() -> None:
    """Free the ports on which this process listens, so that another one can open them.

    Threads may still serve those descriptors. So each becomes a listener that nothing can reach.
    """
    for each in open_sockets():
        if each.port and each.peer is None:
            with (
                suppress(OSError),
                _unreachable_listener() as silent,
                socket.socket(fileno=os.dup(each.descriptor)) as old,
            ):
                os.dup2(silent.fileno(), each.descriptor, inheritable=False)
                old.shutdown(socket.SHUT_RDWR)  # a thread that waits there keeps it open


def _unreachable_listener() -> socket.socket:
    with tempfile.TemporaryDirectory() as folder:
        return socket.create_server(os.path.join(folder, "s"), family=socket.AF_UNIX)


def _open_descriptors() -> list[int]:
    for folder in ("/proc/self/fd", "/dev/fd"):
        with suppress(OSError):
            return [int(name) for name in os.listdir(folder)]
    return list(range(min(os.sysconf("SC_OPEN_MAX"), 65_536)))


def _inspect(descriptor: int, inode: int) -> OpenSocket:
    sock = socket.socket(fileno=descriptor)
    try:
        peer = None
        with suppress(OSError):
            peer = sock.getpeername()
        return OpenSocket(descriptor, inode, sock.family, sock.type, sock.getsockname(), peer)
    finally:
        sock.detach()
