"""Add up keys by prefix and events by topic, in bounded memory.

`cluster usage` shows the largest of these groups. When there are too many, the small groups of keys
are dropped, and topics are merged into shorter patterns.
"""

import re
from collections.abc import Iterable, Iterator
from heapq import nlargest
from typing import Any, Final

import msgpack

from tremula.events.event import topic_name
from tremula.limits.events import TOPIC_SEGMENTS_MAX
from tremula.limits.keys import USAGE_GROUPS_MAX, USAGE_ROWS_MAX

_KEY_SEGMENT: Final = re.compile(r"[/:]*[^/:]*[/:]?")


class Breakdown:
    """Counts and bytes by name. The totals are exact, even after small groups were forgotten."""

    def __init__(self) -> None:
        self.groups: dict[str, list[int]] = {}  # name -> [bytes, count]
        self.count = self.bytes = 0

    def add(self, name: str, size: int) -> None:
        """Count one key or event."""
        self.count += 1
        self.bytes += size
        if name not in self.groups and len(self.groups) >= USAGE_GROUPS_MAX:
            self._make_room()
        group = self.groups.setdefault(self._group_of(name), [0, 0])
        group[0] += size
        group[1] += 1

    def result(self, limit: int) -> dict[str, Any]:
        """Return the totals and the largest groups."""
        rows = [
            {"name": name, "count": count, "bytes": size}
            for name, (size, count) in self._largest(limit)
        ]
        return {"count": self.count, "bytes": self.bytes, "largest": rows}

    def _group_of(self, name: str) -> str:
        return name

    def _make_room(self) -> None:
        # Keys arrive in order, so a forgotten group never returns, and the largest are exact.
        self.groups = dict(self._largest(USAGE_ROWS_MAX))

    def _largest(self, limit: int) -> list[tuple[str, list[int]]]:
        return nlargest(limit, self.groups.items(), key=lambda item: item[1])


class TopicBreakdown(Breakdown):
    """Groups topics by their first segments, as in `orders.>`, once there are too many."""

    def __init__(self, pattern: str) -> None:
        super().__init__()
        self._segments = TOPIC_SEGMENTS_MAX
        self._segments_min = pattern.count(".") + 1

    def add(self, name: str, size: int) -> None:
        """Count one event under its topic, or under the pattern that has replaced the topic."""
        super().add(name if name in self.groups else self._group_of(name), size)

    def _group_of(self, name: str) -> str:
        if name.count(".") < self._segments:
            return name
        return ".".join((*name.split(".")[: self._segments], ">"))

    def _make_room(self) -> None:
        longest = max(name.removesuffix(".>").count(".") + 1 for name in self.groups)
        if longest <= self._segments_min:
            super()._make_room()
            return
        self._segments = longest - 1
        groups, self.groups = self.groups, {}
        for name, (size, count) in groups.items():
            group = self.groups.setdefault(self._group_of(name), [0, 0])
            group[0] += size
            group[1] += count


def key_group(key: str, prefix: str) -> str:
    """Return a key up to the first `/` or `:` after `prefix`."""
    segment = _KEY_SEGMENT.match(key, len(prefix))
    assert segment is not None, "it may be empty"
    return key[: segment.end()]


def event_sizes(batches: Iterable[bytes]) -> Iterator[tuple[str, int]]:
    """Yield the topic and the stored size of each event in rows of the log."""
    for blob in batches:
        unpacker = msgpack.Unpacker(
            use_list=False, strict_map_key=False, read_size=len(blob), max_buffer_size=0
        )
        unpacker.feed(blob)
        unpacker.read_array_header()
        end = unpacker.tell()
        for event in unpacker:
            begin, end = end, unpacker.tell()
            if event is not None:  # retention has removed it
                yield topic_name(event[0]), end - begin
