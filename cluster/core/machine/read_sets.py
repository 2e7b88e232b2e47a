"""Validate the reads of a transaction against the keys as they are now."""

from __future__ import annotations

from typing import Any

from cluster.core.machine import compared_values, kv
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from tremula.limits.keys import KEY_BYTES_MAX, TRANSACTION_READS_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.read_sets import CONFLICT, DIGEST_BYTES, are_reads, fingerprint
from tremula.values.rejection import Rejection


def check(
    apply: ApplyContext, reads: Any, reserve_ms: Any = None, read_only: Any = None
) -> Rejection | None:
    """Apply `kv.check`, which changes nothing. Hot path."""
    if not are_reads(reads) or not all(is_text(key, KEY_BYTES_MAX) for key, _ in reads):
        return malformed(
            f"kv.check: expected at most {TRANSACTION_READS_MAX} of"
            " [key, fingerprint or nil or revision]"
        )
    if reserve_ms is not None and not is_count(reserve_ms):
        return malformed("kv.check: reserve_ms must be a non-negative integer")
    if read_only is not None and not (
        type(read_only) is list and len(read_only) <= len(reads) and all(map(is_count, read_only))
    ):
        return malformed("kv.check: read_only must be a list of positions in the reads")
    expired_until_ms = kv.over_ms(apply.steady_ms, apply.version)
    # This ends at the first difference, so repeating a key cannot multiply the bytes to compare.
    for key, expected in dict.fromkeys(map(tuple, reads)):
        if not _holds(apply, key, expected, expired_until_ms):
            return Rejection(CONFLICT, f'another writer has changed the key "{key}"')
    return None


def _holds(apply: ApplyContext, key: str, expected: Any, expired_until_ms: int) -> bool:
    if type(expected) is int:
        _, mod_revision, _ = kv.get_revisions(apply, key, expired_until_ms) or (0, 0, 0)
        return mod_revision == expected
    row = kv.get_cached(apply, key, expired_until_ms)
    value = None if row is None else row.value
    is_digest = expected is not None and len(expected) == DIGEST_BYTES
    if is_digest and value is not None and apply.version >= compared_values.SINCE:
        found: bytes | None = compared_values.digest(value)
    else:
        found = fingerprint(value)
    return bool(found == expected)
