"""Serve the requests that show and reclaim the disk space of this node."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import apsw

from cluster.core.machine import state
from cluster.core.storage.datadir import INDEX, LOG, STATE
from cluster.features.space.breakdown import Breakdown, TopicBreakdown, event_sizes, key_group
from cluster.features.space.defrag import Defragmenter
from cluster.features.space.parts import OTHER, PARTS, part_of
from cluster.features.space.scans import Scans, event_page, in_slices, key_page
from tremula.errors import Malformed
from tremula.events.topics import compiled, validate_pattern
from tremula.limits.keys import USAGE_ROWS_MAX
from tremula.protocol import prefix_range

if TYPE_CHECKING:
    from cluster.core.node.node import Node

ROWS_DEFAULT: Final = 10

_TABLE_SIZES: Final = (
    "SELECT name, (SELECT type FROM sqlite_schema AS s WHERE s.name = d.name), pgsize"
    " FROM dbstat AS d WHERE aggregate = TRUE"
)


async def summary(node: Node) -> dict[str, Any]:
    """Serve `usage.summary`."""
    with node.components[Scans].admitted():
        parts = await node.components[Scans].read(node, _state_parts)
        files = await node.blocking(_file_sizes, node.directory.path)
    index_size, index_free = node.replica.index.sizes() if node.replica.index else (0, 0)
    parts["indexes"] += index_size - index_free
    parts["free_pages"] += index_free
    parts["raft_log"] = files[LOG]
    parts["write_ahead_files"] = max(0, files[STATE] + files[INDEX] + files[LOG] - parts.total())
    parts["other_files"] = files[""]
    return {
        "node": node.name,
        "bytes": parts.total(),
        "parts": dict(parts),
        "disk_free_bytes": node.disk_space.disk.free_bytes,
        "disk_bytes": node.disk_space.disk.size_bytes,
    }


async def keys(node: Node, prefix: str | None, limit: int | None) -> dict[str, Any]:
    """Serve `usage.keys`."""
    prefix, limit, found = prefix or "", _checked_limit(limit), Breakdown()
    start, end = prefix_range(prefix)
    with node.components[Scans].admitted():
        while rows := await node.components[Scans].read(node, partial(key_page, start, end)):
            async for part in in_slices(rows):
                for key, size in part:
                    found.add(key_group(key, prefix), size)
            start = rows[-1][0] + "\0"
    return found.result(limit)


async def topics(node: Node, pattern: str | None, limit: int | None) -> dict[str, Any]:
    """Serve `usage.topics`."""
    pattern, limit = ">" if pattern is None else pattern, _checked_limit(limit)
    if problem := validate_pattern(pattern):
        raise Malformed(problem)
    found, matches = TopicBreakdown(pattern), compiled(pattern).matches
    after, last = 0, node.machine.revision
    with node.components[Scans].admitted():
        while page := await node.components[Scans].read(
            node, partial(event_page, after, last, "ASC")
        ):
            async for part in in_slices(event_sizes(page.values())):
                for topic, size in part:
                    if matches(topic):
                        found.add(topic, size)
            after = max(page)
    return found.result(limit)


async def start_defrag(node: Node, principal: str) -> dict[str, Any]:
    """Serve `defrag.start`."""
    node.report_change(principal, "defrag.start", node.name)
    node.components[Defragmenter].start()
    return node.components[Defragmenter].status()


def defrag_status(node: Node) -> dict[str, Any]:
    """Serve `defrag.status`."""
    return node.components[Defragmenter].status()


def _checked_limit(limit: int | None) -> int:
    return min(limit or ROWS_DEFAULT, USAGE_ROWS_MAX)


def _state_parts(connection: apsw.Connection) -> Counter[str]:
    """Return the bytes of `state.db` by part. Reads every page."""
    parts = Counter(dict.fromkeys((*PARTS, OTHER, "indexes"), 0))
    tables: list[Any] = connection.execute(_TABLE_SIZES).fetchall()
    for name, kind, size in tables:
        parts["indexes" if kind == "index" else part_of(name)] += size
    parts["free_pages"] = state.sizes(connection)[1]
    return parts


def _file_sizes(directory: Path) -> Counter[str]:
    """Return the bytes of each database with its write-ahead files, and under "" of the rest."""
    sizes: Counter[str] = Counter()
    for path in directory.rglob("*"):
        name = path.name.removesuffix("-wal").removesuffix("-shm")
        is_database = path.parent == directory and name in (STATE, INDEX, LOG)
        with suppress(OSError):  # it was deleted meanwhile
            sizes[name if is_database else ""] += path.stat().st_size if path.is_file() else 0
    return sizes
