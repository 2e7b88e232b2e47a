"""`lock.acquire` and `lock.release`: a put and a delete that also cause the lock's events.

As in etcd, a client joins the queue of a lock by writing the key `NAME/LEASE` under that lease
(queue.py). The revision of that put is its fencing *token*, and the oldest keys hold the lock.

Each operation can grant or revoke the lease as well, so that taking a free lock and handing it over
are one commit each.
"""

from typing import Any, Final

from cluster.core.machine import kv
from cluster.core.machine.apply_context import ApplyContext
from cluster.features.leases import operations as lease_operations
from cluster.features.leases import table as leases
from cluster.features.locks import queue
from tremula.limits.keys import LOCK_HOLDERS_MAX, LOCK_NAME_BYTES_MAX, LOCK_VALUE_BYTES_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

_DEFAULTS: Final[dict[str, Any]] = {"kind": "lock", "limit": 1, "wait": True}
_KINDS: Final = ("lock", "semaphore", "election")


def acquire(
    apply: ApplyContext, key: Any, value: Any, ttl_ms: Any = None, options: Any = None
) -> list[Any] | Rejection:
    """Apply `lock.acquire`, and return `[token, whether it holds the lock]`."""
    problem = kv.put_problem(
        apply, key, value, ttl_ms=None, expected=None, lease=None, keep_ttl=None
    )
    problem = problem or _options_problem(options)
    if problem is not None:
        return problem
    parsed = queue.parse_key(key)
    if parsed is None:
        return malformed("lock.acquire: the key must be NAME/LEASE, with the lease id in hex")
    name, lease = parsed
    if len(name.encode()) > LOCK_NAME_BYTES_MAX or len(value) > LOCK_VALUE_BYTES_MAX:
        limits = f"{LOCK_NAME_BYTES_MAX} bytes, and a value {LOCK_VALUE_BYTES_MAX}"
        return Rejection("limit_exceeded", f"lock.acquire: a name has at most {limits}")
    if ttl_ms is not None and (problem := lease_operations.ttl_problem(ttl_ms)):
        return problem
    kind, limit, wait = _with_defaults(options or {})
    if (active := queue.limit_of(apply, name)) not in (None, limit):
        detail = f'"{name}" is in use with a limit of {active}, not {limit}; use the same limit'
        return Rejection("lock_limit_mismatch", detail)
    if not wait and not queue.is_available(apply, name, limit):
        return Rejection("lock_held", f'"{name}" is held')
    if ttl_ms is not None:
        granted = lease_operations.grant(apply, ttl_ms, lease)
        if isinstance(granted, Rejection):
            return granted
    token = kv.put(apply, key, value, expected_revision=0, lease=lease)
    if isinstance(token, Rejection):
        return token
    queue.set_kind(apply, token, kind, limit)
    return [token, queue.state_of(apply.connection, key, token) == queue.HELD]


def release(apply: ApplyContext, key: Any, revoke: Any = None) -> list[bool] | Rejection:
    """Apply `lock.release`, and return `[whether it held the lock, whether the lease is gone]`."""
    problem = kv.delete_problem(key, None)
    if problem is not None:
        return problem
    parsed = queue.parse_key(key)
    if parsed is None or not (revoke is None or revoke.__class__ is bool):
        return malformed("lock.release: expected a key NAME/LEASE, and true or false")
    name, lease_id = parsed
    token = queue.token_of(apply, key)
    was_holder = token is not None and queue.is_held(apply, name, token)
    # A holder whose lease has expired has lost the lock, and the expiry will say so.
    lease = leases.find(apply.connection, lease_id, apply.elapsed_ms)
    # The caller's grants cover only the key, so it must not learn of another owner's lease.
    if lease is None or (token is None and lease.owner != apply.actor):
        return [False, True]
    other_keys = lease.key_count if token is None else lease.key_count - 1
    if token is not None:
        kv.remove(apply, key, reason=queue.RELEASED)
    is_revoked = bool(revoke) and lease.owner == apply.actor and not other_keys
    if is_revoked:
        lease_operations.revoke(apply, lease.id)
    return [was_holder, is_revoked]


def _with_defaults(options: dict[str, Any]) -> tuple[Any, Any, Any]:
    merged = _DEFAULTS | options
    return merged["kind"], merged["limit"], merged["wait"]


def _options_problem(options: Any) -> Rejection | None:
    if options is None:
        return None
    if options.__class__ is not dict or not options.keys() <= _DEFAULTS.keys():
        return malformed(f"lock.acquire: the options are {', '.join(_DEFAULTS)}")
    kind, limit, wait = _with_defaults(options)
    if kind not in _KINDS or wait.__class__ is not bool:
        return malformed(f"lock.acquire: kind is one of {', '.join(_KINDS)}, and wait a boolean")
    if not is_count(limit, 1) or limit > (LOCK_HOLDERS_MAX if kind == "semaphore" else 1):
        return malformed(f"lock.acquire: limit is 1, or up to {LOCK_HOLDERS_MAX} for a semaphore")
    return None
