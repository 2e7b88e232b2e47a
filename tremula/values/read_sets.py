"""The read set of a transaction, which is the first of its effects (docs/adr/0081).

A hook's or a job's transaction takes no locks. It sends what it has read in front of its writes
(its effects), and the cluster applies those only if the values are unchanged. Otherwise the
function runs again, and its keys may be reserved for `reserve_ms`, so that it does not lose again.

    ["kv.check", [[[key, expected], ...], reserve_ms, read_only]]

`expected` is the fingerprint of the value that was read, None for a missing key, or a revision.
For the range that begins at `key`, it is a `Range` (docs/adr/0099).
The Raft log gets a digest for short values too (cluster/core/machine/compared_values.py).
Effects may come from a worker, so these functions accept any shape.
"""

from collections.abc import Iterable, Mapping, MutableMapping, Sequence
from hashlib import sha256
from typing import Any, Final, NamedTuple

from tremula.limits.keys import (
    OLDER_TRANSACTION_READS_MAX,
    RESERVATION_MS_MAX,
    TRANSACTION_RANGE_BYTES_MAX,
    TRANSACTION_RANGE_KEYS_MAX,
    TRANSACTION_READS_MAX,
)
from tremula.values import expiries
from tremula.values.arguments import is_count
from tremula.values.counters import incremented, is_amount

CHECK: Final = "kv.check"
# The versions of the Raft log's entries that introduced read sets, and ranges in them.
SINCE: Final = 13
RANGES_SINCE: Final = 14
CONFLICT: Final = "conflict"
"""The rejection of a transaction that has read a key which has changed since."""
RESERVED: Final = "key_reserved"
"""The rejection of a transaction that writes a key which an older one has reserved."""
RETRIED: Final = (CONFLICT, RESERVED)
_RESERVATION_MARGIN_MS: Final = 1_000  # to start the function again, and to commit
DIGEST_BYTES: Final = 32
KEY_WRITES: Final = ("put", "delete", "increment")
_NESTED_WRITES: Final = ("txn", "batch")
WRITES: Final = frozenset((*KEY_WRITES, *_NESTED_WRITES))
"""The operations that matter to `written_keys` and `apply_writes`."""
_LISTS: Final = (list, tuple)

Read = Sequence[Any]
"""`[key, expected]`."""
Values = MutableMapping[str, bytes | None]
"""The values of some keys. None means that a key does not exist."""


class Range(NamedTuple):
    """A range as a transaction has read it. Its sizes bound the work of validating it."""

    end: str  # exclusive; empty for no end
    key_count: int
    size_bytes: int | None  # of the values; None if only the keys were read
    digest: bytes

    @classmethod
    def of(cls, end: str, rows: Mapping[str, bytes], *, keys_only: bool) -> Range:
        """Summarize the keys and values of a range. This is a stored format."""
        digest = sha256()
        for key in sorted(rows):
            name = key.encode()
            value = b"" if keys_only else rows[key]
            digest.update(b"%d %d %b%b" % (len(name), len(value), name, value))
        size_bytes = None if keys_only else sum(map(len, rows.values()))
        return cls(end, len(rows), size_bytes, digest.digest())


def is_range(expected: object) -> bool:
    """Return whether the second item of a valid read is a `Range`."""
    return isinstance(expected, _LISTS)


def bounds(read: Read) -> tuple[str, str | None]:
    """Return the start and the end of a read. A single key has no end, as in `range`."""
    key, expected = read
    return key, expected[0] if isinstance(expected, _LISTS) else None


def is_within(key: str, start: str, end: str) -> bool:
    """Return whether a key is in a range. Strings compare as their UTF-8 bytes do."""
    return start <= key and (not end or key < end)


def successor(key: str) -> str:
    """Return the first possible key after this one."""
    return key + "\0"


def overlaid(
    rows: Mapping[str, bytes], newer: Mapping[str, bytes | None], start: str, end: str
) -> dict[str, bytes]:
    """Return the keys that exist in a range, after `newer` values have replaced those of `rows`."""
    merged = {**rows, **newer}.items()
    return {key: value for key, value in merged if value is not None and is_within(key, start, end)}


def fingerprint(value: bytes | None) -> bytes | None:
    """Return a short value itself, and the digest of any other.

    Unlike a revision, this is known before the write is committed.
    """
    return value if value is None or len(value) < DIGEST_BYTES else sha256(value).digest()


def reservation_ms(took_ms: int) -> int:
    """Return how long to reserve keys for the next run of a function that took `took_ms`."""
    return min(2 * took_ms + _RESERVATION_MARGIN_MS, RESERVATION_MS_MAX)


def reads_max(version: int) -> int:
    """Return the length of the longest read set in an entry version."""
    return TRANSACTION_READS_MAX if version >= RANGES_SINCE else OLDER_TRANSACTION_READS_MAX


def are_reads(reads: object, version: int = RANGES_SINCE) -> bool:
    """Validate a read set for an entry version. Hot path."""
    if not isinstance(reads, _LISTS) or len(reads) > reads_max(version):
        return False
    ranges = []
    for read in reads:
        if not isinstance(read, _LISTS) or len(read) != 2 or type(read[0]) is not str:
            return False
        expected = read[1]
        if not (expected is None or type(expected) is bytes or is_count(expected)):
            if version < RANGES_SINCE or not _is_valid_range(expected):
                return False
            ranges.append(Range(*expected))
    return not ranges or are_within_limits(ranges)


def _is_valid_range(expected: object) -> bool:
    match expected:
        case [str(), key_count, size_bytes, bytes()]:
            return is_count(key_count) and (size_bytes is None or is_count(size_bytes))
    return False


def are_within_limits(ranges: Sequence[Range]) -> bool:
    """Return whether one transaction may read all of these ranges."""
    return (
        sum(each.key_count for each in ranges) <= TRANSACTION_RANGE_KEYS_MAX
        and sum(each.size_bytes or 0 for each in ranges) <= TRANSACTION_RANGE_BYTES_MAX
    )


def written_keys(operations: Iterable[Any]) -> list[str] | None:
    """Return the keys that `[name, arguments]` pairs write, or None if that depends on more."""
    keys = []
    for name, arguments in operations:
        if name in KEY_WRITES and arguments and type(arguments[0]) is str:
            keys.append(arguments[0])
        elif name in _NESTED_WRITES:
            return None
    return keys


def apply_writes(values: Values, expiring: set[str], operations: Iterable[Any]) -> bool:
    """Update `values`, and the set of keys with a TTL or a lease, as the cluster would. Hot path.

    Return False if a new value or expiry cannot be known. The key of an increment must be in
    `values`. That of a put with `keep_ttl` may also have been read.
    """
    is_known = True
    reads: Sequence[Read] = ()
    for name, arguments in operations:
        if name == CHECK:
            reads = arguments[0]
        elif name in _NESTED_WRITES:
            is_known = False
        elif name in KEY_WRITES:
            if name == "put" and expiries.is_kept(name, arguments) and arguments[0] not in values:
                is_known &= _was_read(values, arguments[0], reads)
            expiries.apply_write(expiring, values, name, arguments)
            is_known &= _apply_write(values, name, *arguments)
    return is_known


def _was_read(values: Values, key: str, reads: Iterable[Read]) -> bool:
    """Return whether a key is in a read set. If it did not exist, add that to `values`."""
    for name, expected in reads:
        if name == key and not is_range(expected):
            if expected is None:
                values[key] = None
            return True
    return False


def _apply_write(
    values: Values, name: str, key: object = None, operand: Any = None, *options: object
) -> bool:
    if not isinstance(key, str):
        return name != "increment"
    if name == "put" and isinstance(operand, bytes):
        values[key] = operand
    elif name == "delete":
        values[key] = None
    elif name == "increment":
        if key not in values or not is_amount(operand):
            return False
        try:
            values[key] = incremented(values[key], operand)
        except ValueError:  # the cluster rejects it too
            return False
    return True
