"""The operation `increment`: a put whose value is computed from the stored one."""

from typing import Any

from cluster.core.machine import kv, kv_table
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from tremula.limits.keys import KEY_BYTES_MAX, TTL_MS_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.counters import incremented, is_amount
from tremula.values.rejection import Rejection


def increment(
    apply: ApplyContext, key: Any, amount: Any = None, ttl_ms: Any = None, lease: Any = None
) -> list[Any] | Rejection:
    """Apply `increment`, and return the key's new row, without its lease."""
    return increment_problem(key, amount, ttl_ms, lease) or add(apply, key, amount, ttl_ms, lease)


def add(
    apply: ApplyContext,
    key: str,
    amount: int | None = None,
    ttl_ms: int | None = None,
    lease: int | None = None,
) -> list[Any] | Rejection:
    """Apply an increment whose arguments are valid. Hot path.

    The result is `[key, value, create_revision, mod_revision, version, expires_ms]`. Results are
    stored for retries, and an erasure of the key could not recognize a bare number among them.
    """
    old = kv_table.get_cached(apply, key, kv.over_ms(apply.steady_ms, apply.version))
    try:
        value = incremented(None if old is None else old.value, 1 if amount is None else amount)
    except ValueError as problem:
        return Rejection("invalid_counter", f'cannot increment key "{key}": {problem}')
    revision = kv.store(apply, key, value, ttl_ms, lease=lease, keep_ttl=True)
    if isinstance(revision, Rejection):
        return revision
    if old is None:
        now_ms = apply.steady_ms + apply.correction.offset_ms
        return [key, value, revision, revision, 1, None if ttl_ms is None else now_ms + ttl_ms]
    return [key, value, old.create_revision, revision, old.version + 1, old.expires_ms]


def increment_problem(
    key: Any, amount: Any = None, ttl_ms: Any = None, lease: Any = None
) -> Rejection | None:
    """Validate the arguments of an increment, independently of the state."""
    if key.__class__ is not str or not key:
        return malformed("increment: the key must be a non-empty string")
    if not is_text(key, KEY_BYTES_MAX):
        return Rejection("limit_exceeded", f"increment: a key has at most {KEY_BYTES_MAX} bytes")
    if amount is not None and not is_amount(amount):
        return malformed("increment: the amount must be a signed 64-bit integer")
    if ttl_ms is not None and not (is_count(ttl_ms, 1) and ttl_ms <= TTL_MS_MAX):
        return malformed(f"increment: ttl_ms must be from 1 to {TTL_MS_MAX}")
    if lease is not None and not (is_count(lease, 1) and ttl_ms is None):
        return malformed("increment: the lease must be a positive 63-bit integer, without ttl_ms")
    return None
