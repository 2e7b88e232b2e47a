"""Validate the reads of a transaction against the keys as they are now.

This is optimistic concurrency control. Code reads keys without locking them, and its writes begin
with the operation `kv.check`, which lists those reads. If one is out of date, the writes are
rejected with CONFLICT, and the code runs again. A read is `[key, expected]`, where `expected` is:

- nil, if the key did not exist;
- bytes: the SHA-256 of the value, or the value itself if it is shorter than that;
- an integer: the key's `mod_revision`;
- a list: the `Range` that starts at the key, with its size and a digest of its content.
"""

from contextlib import closing
from typing import Any, Final

from cluster.core.machine import compared_values, kv, kv_table
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from tremula.limits.keys import KEY_BYTES_MAX, TRANSACTION_EXPIRED_KEYS_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.read_sets import (
    CONFLICT,
    DIGEST_BYTES,
    Range,
    are_reads,
    fingerprint,
    reads_max,
)
from tremula.values.rejection import Rejection

_BOUND_BYTES_MAX: Final = KEY_BYTES_MAX + 4  # a bound may have one more character than a key


def check(
    apply: ApplyContext, reads: Any, reserve_ms: Any = None, read_only: Any = None
) -> Rejection | None:
    """Apply `kv.check`, which changes nothing. Hot path."""
    if not are_reads(reads, apply.version):
        return _malformed_reads(apply)
    distinct: dict[tuple[str, Any], None] = {}
    ranges: list[tuple[str, Range]] = []
    for key, expected in reads:
        if type(expected) is list:
            ranges.append((key, Range(*expected)))
            is_valid = is_text(key, _BOUND_BYTES_MAX) and is_text(expected[0], _BOUND_BYTES_MAX)
        else:
            distinct[key, expected] = None
            is_valid = is_text(key, KEY_BYTES_MAX)
        if not is_valid:
            return _malformed_reads(apply)
    if reserve_ms is not None and not is_count(reserve_ms):
        return malformed("kv.check: reserve_ms must be a non-negative integer")
    if read_only is not None and not (
        type(read_only) is list and len(read_only) <= len(reads) and all(map(is_count, read_only))
    ):
        return malformed("kv.check: read_only must be a list of positions in the reads")
    expired_until_ms = kv.over_ms(apply.steady_ms, apply.version)
    apply.last_check = apply.meta, reads
    if ranges:
        range_check = _RangeCheck(apply, expired_until_ms)
        for start, expected in ranges:
            if not range_check.holds(start, expected):
                return Rejection(CONFLICT, f'another writer has changed the keys from "{start}"')
    # This ends at the first difference, so repeating a key cannot multiply the bytes to compare.
    for key, expected in distinct:
        if not _holds(apply, key, expected, expired_until_ms):
            return Rejection(CONFLICT, f'another writer has changed the key "{key}"')
    return None


def _malformed_reads(apply: ApplyContext) -> Rejection:
    return malformed(
        f"kv.check: expected at most {reads_max(apply.version)} of"
        " [key, fingerprint or nil or revision]"
    )


def _holds(apply: ApplyContext, key: str, expected: Any, expired_until_ms: int) -> bool:
    if type(expected) is int:
        _, mod_revision, _ = kv_table.get_revisions(apply, key, expired_until_ms) or (0, 0, 0)
        return mod_revision == expected
    row = kv_table.get_cached(apply, key, expired_until_ms)
    value = None if row is None else row.value
    is_digest = expected is not None and len(expected) == DIGEST_BYTES
    if is_digest and value is not None and apply.version >= compared_values.SINCE:
        found: bytes | None = compared_values.digest(value)
    else:
        found = fingerprint(value)
    return bool(found == expected)


class _RangeCheck:
    """Validates the ranges of one transaction. It reads no more than they say they contain."""

    def __init__(self, apply: ApplyContext, expired_until_ms: int) -> None:
        self._connection = apply.connection
        self._expired_until_ms = expired_until_ms
        self._skips_left = TRANSACTION_EXPIRED_KEYS_MAX

    def holds(self, start: str, expected: Range) -> bool:
        keys_only = expected.size_bytes is None
        bytes_left = expected.size_bytes or 0
        query = (
            "SELECT key, expires_ms <= :now, length(value),"
            " CASE WHEN expires_ms <= :now OR length(value) > :size THEN x'' ELSE value END"
            f" FROM kv WHERE key >= :start {'AND key < :end' if expected.end else ''} ORDER BY key"
        )
        bindings: dict[str, str | int | None] = {
            "now": self._expired_until_ms, "size": bytes_left, "start": start, "end": expected.end,
        }  # fmt: skip
        rows: dict[str, bytes] = {}
        with closing(self._connection.execute(query, bindings)) as cursor:
            for key, is_expired, size, value in cursor:
                if is_expired:
                    self._skips_left -= 1
                else:
                    rows[key] = value
                    bytes_left -= 0 if keys_only else size
                if len(rows) > expected.key_count or bytes_left < 0 or self._skips_left < 0:
                    return False
        return Range.of(expected.end, rows, keys_only=keys_only) == expected
