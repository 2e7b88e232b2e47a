"""The header that a leader gives each entry: its version and the two clocks."""

from collections.abc import Callable, Sequence
from typing import Final

import msgpack

VERSION: Final = 17
"""The newest entry version that this release supports.

A leader writes a version only once every member supports it. A node stops at an unknown version,
because its state would diverge.
"""
SERVED_MIN: Final = 16
"""The oldest version that this release writes, and that the state of a serving node has.

Only apply knows older ones. A peer that does not support it is refused.
"""
VERSION_MIN: Final = 3
"""The version at which the oldest logs start.

Version 1 appears in the headers of entries without operations, and in those of `first_entries.py`.
There is no version 2.
"""

_pack: Final[Callable[[object], bytes]] = msgpack.Packer().pack


def seal(payloads: Sequence[bytes], wall_ms: int, elapsed_ms: int, version: int = VERSION) -> bytes:
    """Return the body of a REGULAR entry. The packed operations are copied unchanged. Hot path."""
    return _pack((version, wall_ms, elapsed_ms, payloads))


def member_rows(body: bytes) -> list[list[str]]:
    """Return the members that the body of a MEMBERSHIP entry lists."""
    rows: list[list[str]]
    _version, _steady_ms, _elapsed_ms, _change, _node, _address, rows, *_ = msgpack.unpackb(body)
    return rows
