"""Find the connections that the forks of this process would share.

Two processes that use one connection read each other's responses. Sharing does no harm to a
listener, or to a socket that only takes log records.
"""

import gc
import io
import os
import socket
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any, Final

from tremula.runtime.interpreter.live_objects import instances
from tremula.runtime.interpreter.sockets import OpenSocket, inode_of, open_sockets

_SYSTEM_LOGS: Final = ("/dev/log", "/var/run/syslog", "/run/systemd/journal/")


def shared_connections(earlier: Collection[OpenSocket]) -> list[str]:
    """Describe each connection that was opened since `earlier`, and that a fork would inherit."""
    gc.unfreeze()  # the code may have hidden its objects
    gc.collect()  # which closes what nothing can use any more
    sockets = open_sockets()
    listeners = [each for each in sockets if each.peer is None]
    logs = set(_log_descriptors())
    connections = [
        each
        for each in sockets
        if _has_named_peer(each)
        and not any(each.is_same(other) for other in earlier)
        and not any(_was_accepted(each, listener) for listener in listeners)
        and each.descriptor not in logs
        and not _is_system_log(each)
    ]
    described = [each.describe() for each in _kept_by_forks(connections)]
    return [*dict.fromkeys([*described, *_sqlite_databases()])]


def _has_named_peer(sock: OpenSocket) -> bool:
    """The ends of a socket pair have no names. Event loops use one to wake up."""
    return sock.peer is not None and bool(sock.peer or sock.address)


def _was_accepted(sock: OpenSocket, listener: OpenSocket) -> bool:
    """Such a connection belongs to the listener's thread, which no fork has."""
    return bool(sock.port) and (sock.kind, sock.port) == (listener.kind, listener.port)


def _is_system_log(sock: OpenSocket) -> bool:
    return isinstance(sock.peer, str) and sock.peer.startswith(_SYSTEM_LOGS)


def _log_descriptors() -> Iterator[int]:
    """Yield the sockets and streams of the logging handlers, and of the objects that those hold."""
    for handler in instances("logging.Handler"):
        direct = _attributes(handler)
        for each in (*direct, *(inner for outer in direct for inner in _attributes(outer))):
            if issubclass(type(each), socket.socket | io.IOBase):
                with suppress(OSError, ValueError):  # it is closed, or has no descriptor
                    yield each.fileno()


def _attributes(owner: object) -> list[Any]:
    """Avoid `vars`, which would evaluate a lazy proxy."""
    with suppress(AttributeError):
        return list(object.__getattribute__(owner, "__dict__").values())
    return []


def _kept_by_forks(sockets: list[OpenSocket]) -> list[OpenSocket]:
    """Try a fork, because some libraries drop their connections there, as our client does."""
    if not sockets:
        return []
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            os.write(writer, bytes(inode_of(each.descriptor) == each.inode for each in sockets))
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader, "rb") as pipe:
        is_kept = pipe.read(len(sockets)).ljust(len(sockets), b"\1")
    with suppress(ChildProcessError):  # the code may ignore SIGCHLD
        os.waitpid(pid, 0)
    return [each for each, kept in zip(sockets, is_kept, strict=True) if kept]


def _sqlite_databases() -> Iterator[str]:
    """A fork has none of its parent's file locks, so such a connection can corrupt its database."""
    for connection in instances("sqlite3.Connection"):
        with suppress(Exception):  # it is closed, or belongs to a thread that no fork has
            cursor = connection.cursor()
            cursor.row_factory = None
            for _, _, path in cursor.execute("PRAGMA database_list").fetchall():
                if path:  # each fork has its own copy of one in memory
                    yield f"the SQLite database {os.fsdecode(path)}"
