"""The identity of a worker, which is part of the name of each member that stands for it."""

from hashlib import blake2b
from typing import Any, Final

from pubsub.apply import Apply
from pubsub.consumer_groups import membership
from tremula.events.event import expand_meta
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

IDENTITY_BYTES: Final = 10  # as `handovers.replaces` expects


def identity_of(principal: str, secret: bytes) -> str:
    """Return the part of a member's name that only this worker can get."""
    return blake2b(f"{principal}\0".encode() + secret, digest_size=IDENTITY_BYTES).hexdigest()


def end_worker(apply: Apply, secret: Any) -> bool | Rejection:
    """Apply `hook.worker_ended`, and return whether the worker still had a session."""
    if not isinstance(secret, bytes):
        return malformed("secret: expected bytes")
    identity = identity_of(expand_meta(apply.meta)[0] or "anonymous", secret)
    query = "SELECT member FROM group_sessions WHERE member GLOB ? ORDER BY member"
    rows: list[Any] = apply.connection.execute(query, (f"*.{identity}-*",)).fetchall()
    for (member,) in rows:
        membership.expire_now(apply, member)
    return bool(rows)
