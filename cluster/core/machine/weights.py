"""Weigh the packed operations whose cost does not follow from their size.

An entry is applied without yielding, so the leader puts at most one of them into each.
"""

import re
from typing import Final

import msgpack

from cluster.core.machine.plugins import plugins
from cluster.core.raft.proposals import ROWS_WEIGHT

_RANGE: Final = msgpack.packb("range")
_TXN: Final = msgpack.packb("txn")
_WEIGHTS: Final = {msgpack.packb(name): weight for name, weight in plugins().weights.items()}
_NAMES: Final = (_TXN, *map(msgpack.packb, plugins().wrappers), *_WEIGHTS)
_NAME_ENDS: Final = 1 + 9 + 9 + max(map(len, _NAMES))  # the name follows two integers
_KEYED: Final = b"\x95\xc4"  # begins an idempotency key, which moves the name further back
_FIND_NAMES: Final = re.compile(b"|".join(map(re.escape, (*_NAMES, _KEYED)))).findall


def weigh(payload: bytes) -> int:
    """Return an operation's size, plus a weight if it is costly. Hot path."""
    if not (names := _FIND_NAMES(payload, 0, _NAME_ENDS)):
        return len(payload)
    for name, weight_of in _WEIGHTS.items() if names != [_TXN] else ():  # a txn has none of them
        if name in payload and (weight := weight_of(payload)) is not None:
            return len(payload) + weight
    return len(payload) + (ROWS_WEIGHT if _RANGE in payload else 0)
