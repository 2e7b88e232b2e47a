"""Read all keys or events without holding the event loop.

A thread reads the rows in pages, each in its own transaction, so that a scan never holds back
checkpoints. The event loop adds them up in short slices: Python code in a thread would compete for
the interpreter lock at each statement of a Raft step.
"""

from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from itertools import islice
from typing import Any, Final

import apsw
import trio

from cluster.core.server.node import ServedNode
from cluster.core.server.reads import read_in_thread
from tremula.errors import Overloaded
from tremula.limits.keys import USAGE_SCANS_MAX

PAGE_ROWS: Final = 10_000  # keys or events
PAGE_BYTES: Final = 8 << 20
SLICE_ROWS: Final = 500  # about a millisecond

_BATCHES: Final = "SELECT first_revision, count, events FROM event_batches WHERE first_revision"


class Scans:
    """Limits the scans of a node, which take turns in one thread."""

    def __init__(self) -> None:
        self._running = 0
        self._turn = trio.Lock()

    @contextmanager
    def admitted(self) -> Iterator[None]:
        """Count a scan during the block, or raise Overloaded."""
        if self._running >= USAGE_SCANS_MAX:
            raise Overloaded("the queue of usage scans", USAGE_SCANS_MAX)
        self._running += 1
        try:
            yield
        finally:
            self._running -= 1

    async def read[T](self, node: ServedNode, read: Callable[[apsw.Connection], T]) -> T:
        """Read one page."""
        async with self._turn:
            return await read_in_thread(node, read)


async def in_slices[T](rows: Iterable[T], size: int = SLICE_ROWS) -> AsyncIterator[list[T]]:
    """Yield a few rows at a time, and let other tasks run in between."""
    rest = iter(rows)
    while part := list(islice(rest, size)):
        yield part
        await trio.lowlevel.checkpoint()


def key_page(start: str, end: str, connection: apsw.Connection) -> list[Any]:
    """Return keys from `start` on with their sizes, without reading their values."""
    return connection.execute(
        "SELECT key, octet_length(key) + length(value) FROM kv WHERE key >= ?1"
        f" AND {'key < ?2' if end else '?2 IS NOT NULL'} ORDER BY key LIMIT ?3",
        (start, end, PAGE_ROWS),
    ).fetchall()


def event_page(after: int, last: int, order: str, connection: apsw.Connection) -> dict[int, bytes]:
    """Return rows of the log by their first revision, from one end of a range."""
    page: dict[int, bytes] = {}
    events = size = 0
    query = f"{_BATCHES} > ? AND first_revision <= ? ORDER BY first_revision {order}"
    with closing(connection.execute(query, (after, last))) as rows:
        for first, count, blob in rows:
            page[first] = blob
            events, size = events + count, size + len(blob)
            if events >= PAGE_ROWS or size >= PAGE_BYTES:
                break
    return page
