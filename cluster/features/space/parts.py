"""The parts of the state, and an estimate of their sizes at a bounded cost.

SQLite measures a table only by reading all of its pages, as `cluster usage` does. The estimate
instead descends to a few evenly spaced leaves of each B-tree, and assumes that the skipped subtrees
are like the visited ones (Knuth's estimator). A few huge rows among many small ones distort that,
so it takes a larger sample if the parts do not add up to the known total. The pages' format is
described in https://sqlite.org/fileformat2.html.
"""

import struct
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import apsw

from cluster.core.machine.verified_wal import read_varint

PARTS: Final = {
    "keys": ("kv", "lease_keys"),
    "key_history": ("key_history", "key_shared_revisions"),
    "events": ("event_batches", "topic_tails", "message_ids"),
    "delayed_events": ("delayed_", "timer"),
    "jobs": ("job",),
    "workflows": ("workflow_",),
    "dead_letters": ("dead_letter",),
}
"""The prefixes of the names of each part's tables."""
OTHER: Final = "other_state"

SAMPLED_LEAVES: Final = (256, 2048, 16384)  # of each table and index, in successive rounds
ERROR_SHARE: Final = 25  # another round follows if the sum of the parts is off by more than 1/n
_SCHEMA_BYTES: Final = 1 << 18  # more than SQLite's own table, which is in no part
_DEPTH_MAX: Final = 12  # a checkpoint may change the pages meanwhile, so they could form a cycle
_INDEX_INTERIOR, _TABLE_INTERIOR, _INDEX_LEAF, _TABLE_LEAF = 2, 5, 10, 13
_POINTER_BYTES: Final = 4


class Estimate(NamedTuple):
    """The sizes in the database file, which is as old as the last checkpoint."""

    parts: dict[str, int]  # with their indexes
    used_bytes: int  # exact


def part_of(table: str) -> str:
    """Return the part that a table belongs to."""
    return next((part for part, prefixes in PARTS.items() if table.startswith(prefixes)), OTHER)


def estimate_parts(
    connection: apsw.Connection, on_page: Callable[[], None] = lambda: None
) -> Estimate:
    """Estimate the bytes of each part, usually from a few thousand pages.

    It ends the connection's transaction. `on_page` is called before each read, and may sleep or
    raise.
    """
    file = _DatabaseFile(connection, on_page)
    used_bytes = file.count_used_pages() * file.page_bytes
    trees: list[Any] = connection.execute(
        "SELECT tbl_name, rootpage FROM sqlite_schema WHERE rootpage"
    ).fetchall()
    if connection.in_transaction:  # it would block checkpoints, and does not apply to the file
        connection.execute("COMMIT")
    for leaves in SAMPLED_LEAVES:
        sizes = dict.fromkeys((*PARTS, OTHER), 0)
        for table, root in trees:
            sizes[part_of(table)] += file.estimate_pages(root, leaves) * file.page_bytes
        if abs(sum(sizes.values()) - used_bytes) <= max(used_bytes // ERROR_SHARE, _SCHEMA_BYTES):
            break
    return Estimate(sizes, used_bytes)


class _DatabaseFile:
    """Reads the pages of B-trees, without the write-ahead file."""

    def __init__(self, connection: apsw.Connection, on_page: Callable[[], None]) -> None:
        self.page_bytes = int(connection.pragma("page_size"))
        self._usable_bytes = self.page_bytes - connection.reserve_bytes()
        self._connection = connection
        self._on_page = on_page

    def count_used_pages(self) -> int:
        """Return the pages that are not free, according to the file's header."""
        header = self._read(1)
        total, free = (0, 0) if header is None else struct.unpack_from(">I4xI", header, 28)
        return int(total - free)

    def estimate_pages(self, number: int, leaves_max: int, depth: int = 0) -> int:
        """Estimate the pages of the subtree at a page, from at most `leaves_max` of its leaves."""
        page = self._read(number)
        if page is None or depth > _DEPTH_MAX:
            return 1
        kind, count, last_child = struct.unpack_from(">B2xH3xI", page)
        if kind in (_INDEX_LEAF, _TABLE_LEAF):
            return 1 + self._count_overflow(page, struct.unpack_from(f">{count}H", page, 8))
        if kind not in (_INDEX_INTERIOR, _TABLE_INTERIOR):
            return 1
        cells = struct.unpack_from(f">{count}H", page, 12)
        own = 1
        if kind == _INDEX_INTERIOR:
            own += self._count_overflow(page, tuple(at + _POINTER_BYTES for at in cells))
        children, visits = count + 1, min(count + 1, leaves_max)
        visited = 0
        for visit in range(visits):
            position = (2 * visit + 1) * children // (2 * visits)
            child = last_child
            if position < count:
                (child,) = struct.unpack_from(">I", page, cells[position])
            visited += self.estimate_pages(child, leaves_max // visits, depth + 1)
        return int(own + visited * children // visits)

    def _read(self, number: int) -> bytes | None:
        """Return a page, or None if a checkpoint has not finished writing it."""
        self._on_page()
        offset = (number - 1) * self.page_bytes
        try:
            is_complete, page = self._connection.read("main", 0, offset, self.page_bytes)
        except apsw.IOError:
            return None
        return page if is_complete else None

    def _count_overflow(self, page: bytes, payloads: tuple[int, ...]) -> int:
        """Count the overflow pages of the payloads whose sizes are at these offsets."""
        usable = self._usable_bytes
        local_max = usable - 35 if page[0] == _TABLE_LEAF else (usable - 12) * 64 // 255 - 23
        # A size of one byte is too small to overflow.
        sizes = (read_varint(page, at)[0] for at in payloads if page[at] & 0x80)
        per_page = usable - _POINTER_BYTES
        return sum(-((local_max - size) // per_page) for size in sizes if size > local_max)
