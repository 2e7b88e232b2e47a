"""The backlogs of consumer groups, computed from this node's log and index."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import apsw

from cluster.core.storage.indexing import IndexView
from pubsub.index.backlog import EMPTY_BACKLOG, Backlog, backlog

OpenIndex = Callable[[], IndexView]
CountBacklog = Callable[[str, str, int], Backlog]
"""Takes `(group, pattern, floor)` and returns the group's backlog after that floor."""


@contextmanager
def backlog_counter(state: apsw.Connection, open_index: OpenIndex) -> Iterator[CountBacklog]:
    """Yield a function that counts backlogs. It opens the index once for all groups."""
    parts: IndexView | None = None

    def count_backlog(group: str, pattern: str, floor: int) -> Backlog:
        nonlocal parts
        parts = parts or open_index()
        try:
            return backlog(state, parts.sources, group, pattern, floor)
        except apsw.Error as error:
            parts.report_error(error)  # and count without the index
            return backlog(state, [], group, pattern, floor)

    try:
        yield count_backlog
    finally:
        if parts is not None:
            parts.close()


def group_backlog(count_backlog: CountBacklog, described: dict[str, Any]) -> Backlog:
    """Return the backlog of a group from `groups.describe`, after its slowest partition."""
    floors = [partition["floor"] for partition in described["partitions"]]
    if not floors:
        return EMPTY_BACKLOG
    return count_backlog(described["name"], described["pattern"], min(floors))


def with_lag(
    state: apsw.Connection, open_index: OpenIndex, described: Sequence[dict[str, Any] | None]
) -> list[dict[str, Any]]:
    """Add `lag` to each group description."""
    with backlog_counter(state, open_index) as count_backlog:
        return [
            group | {"lag": group_backlog(count_backlog, group).events}
            for group in described
            if group
        ]
