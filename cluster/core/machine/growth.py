"""Estimate how much a request adds to the state, from the `growth` column of the request table.

Nearly full disks refuse a request that adds anything, and quotas count the bytes. Apply uses this,
so the estimate is part of the entry format.
"""

from collections.abc import Iterator
from typing import Any, Final

import msgpack

from cluster.core.machine.nesting import contents
from tremula.limits.keys import QUOTA_OVERHEAD_BYTES
from tremula.requests import REQUESTS, Growth

SMALL_RESULT_BYTES: Final = 256
"""A job may always complete with a result of this size, which is about that of its own row."""
_DEPTH_MAX: Final = 4  # an override of a checkpoint with a transaction; apply rejects more


def additions(name: Any, args: Any, depth: int = _DEPTH_MAX) -> Iterator[object]:
    """Yield the arguments of each write in a request that grows the state. Any shape is allowed."""
    row = REQUESTS.get(name) if type(name) is str else None
    if row is None or type(args) is not list or row.growth in (None, Growth.BOUNDED) or depth < 0:
        return
    if not row.nests or not row.is_operation:  # `schedule.add` stores its effects
        yield args
        return
    if row.nests == "effects":
        # Such a request grows by itself if it stores the arguments after its effects.
        yield from [args[4:]] if row.growth is Growth.GROWS else _large_results(args)
    for call in contents(row, args):
        yield from additions(*call, depth - 1)


def added_bytes(name: str, args: list[Any]) -> int:
    """Return the packed size of those writes, plus a fixed overhead for each."""
    found = list(additions(name, args))
    if not found:
        return 0
    try:
        return len(msgpack.packb(found)) + QUOTA_OVERHEAD_BYTES * len(found)
    except ValueError:
        return QUOTA_OVERHEAD_BYTES  # nested too deeply to be valid


def _large_results(args: list[Any]) -> Iterator[object]:
    """Check the items of a `group.settle`: `[revision, token, verdict, result or error]`."""
    for item in args[2] if len(args) > 2 and isinstance(args[2], list) else ():
        match item:
            case [_, _, "ack", str(result) | bytes(result)] if len(result) > SMALL_RESULT_BYTES:
                yield result
