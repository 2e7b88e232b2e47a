"""The read set of a transaction, which is the first of its effects (docs/adr/0081).

    ["kv.check", [[[key, expected], ...], reserve_ms, read_only]]

`expected` is the fingerprint of the value that was read, None for a missing key, or a revision.
The Raft log gets a digest for short values too (cluster/core/machine/compared_values.py).
Effects may come from a worker, so these functions accept any shape.
"""

from __future__ import annotations

from collections.abc import Iterable, MutableMapping, Sequence
from hashlib import sha256
from typing import Any, Final

from tremula.limits.keys import RESERVATION_MS_MAX, TRANSACTION_READS_MAX
from tremula.values.arguments import is_count
from tremula.values.counters import incremented, is_amount

CHECK: Final = "kv.check"
SINCE: Final = 13
CONFLICT: Final = "conflict"
"""The rejection of a transaction that has read a key which has changed since."""
RESERVED: Final = "key_reserved"
"""The rejection of a transaction that writes a key which an older one has reserved."""
RETRIED: Final = (CONFLICT, RESERVED)
_RESERVATION_MARGIN_MS: Final = 1_000  # to start the function again, and to commit
DIGEST_BYTES: Final = 32
KEY_WRITES: Final = ("put", "delete", "increment")
_LISTS: Final = (list, tuple)

Read = Sequence[Any]
"""`[key, expected]`."""
Values = MutableMapping[str, bytes | None]
"""The values of some keys. None means that a key does not exist."""


def fingerprint(value: bytes | None) -> bytes | None:
    """Return a short value itself, and the digest of any other.

    Unlike a revision, this is known before the write is committed.
    """
    return value if value is None or len(value) < DIGEST_BYTES else sha256(value).digest()


def reservation_ms(took_ms: int) -> int:
    """Return how long to reserve keys for the next run of a function that took `took_ms`."""
    return min(2 * took_ms + _RESERVATION_MARGIN_MS, RESERVATION_MS_MAX)


def are_reads(reads: object) -> bool:
    """Validate a read set. Hot path."""
    if not isinstance(reads, _LISTS) or len(reads) > TRANSACTION_READS_MAX:
        return False
    for read in reads:
        if not isinstance(read, _LISTS) or len(read) != 2 or type(read[0]) is not str:
            return False
        expected = read[1]
        if not (expected is None or type(expected) is bytes or is_count(expected)):
            return False
    return True


def written_keys(operations: Iterable[Any]) -> list[str] | None:
    """Return the keys that `[name, arguments]` pairs write, or None if that depends on more."""
    keys = []
    for name, arguments in operations:
        if name in KEY_WRITES and arguments and type(arguments[0]) is str:
            keys.append(arguments[0])
        elif name in ("txn", "batch"):
            return None
    return keys


def apply_writes(values: Values, operations: Iterable[Any]) -> bool:
    """Update `values` as the cluster would. Return False if a new value cannot be known. Hot path.

    The key of an increment must be in `values`.
    """
    is_known = True
    for name, arguments in operations:
        match name, arguments:
            case "put", [str(key), bytes(value), *_]:
                values[key] = value
            case "delete", [str(key), *_]:
                values[key] = None
            case "increment", [str(key), amount] if key in values and is_amount(amount):
                try:
                    values[key] = incremented(values[key], amount)
                except ValueError:  # the cluster rejects it too
                    is_known = False
            case (("increment" | "txn" | "batch"), _):
                is_known = False
    return is_known
