"""Idempotency keys: the replicated record that makes a repeated request apply once.

A caller chooses the key, as with HTTP's `Idempotency-Key`. The state machine first calls
`recall_logged`. If the key has a record, the stored result is returned, or a rejection if the
request's *fingerprint* (a hash of it) differs. Otherwise `run_and_record` applies the request.

Two kinds of request get their outcome later. `settle` replaces the result of a call to a hook when
the call ends. `idempotency.attach` adds an *attachment* to a record: the reply that a request got.

A record is written in the same step as the operation whose result it holds. A rejection changes
nothing, so it leaves the key unused. A record is valid until `idempotency.expire` deletes it, and
is never evicted (docs/adr/0053-idempotency-keys.md).

The node that proposes an operation computes its `OperationKey`
(cluster/core/server/idempotency.py).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import KEYS_SINCE as KEYS_SINCE
from cluster.core.machine.operations import unwrapped
from cluster.core.machine.publishing import MESSAGE_ID
from cluster.core.machine.sessions import FORGOTTEN, NEW
from pubsub.group_state import call_table
from pubsub.publishing import delayed, message_ids
from tremula.events.calls import STATUSES
from tremula.limits.keys import (
    IDEMPOTENCY_EXPIRED_BYTES_MAX,
    IDEMPOTENCY_EXPIRED_MAX,
    IDEMPOTENCY_RECORD_BYTES,
    TTL_MS_MAX,
)
from tremula.protocol import CALL
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS idempotency_keys(
    id INTEGER PRIMARY KEY,
    digest BLOB NOT NULL,            -- of the caller and the key
    caller BLOB NOT NULL,            -- a digest too
    fingerprint BLOB NOT NULL,       -- of the request
    expires_ms INTEGER NOT NULL,     -- on the steady clock
    size_bytes INTEGER NOT NULL,     -- what it counts as in idempotency_usage
    has_text INTEGER NOT NULL,       -- whether it may quote a value, so that erasure must read it
    result BLOB,                     -- msgpack; NULL if it was erased
    attachment BLOB                  -- msgpack; see `attach`
) STRICT;
CREATE UNIQUE INDEX IF NOT EXISTS idempotency_keys_by_digest ON idempotency_keys(digest);
CREATE INDEX IF NOT EXISTS idempotency_keys_by_expiry ON idempotency_keys(expires_ms);
CREATE INDEX IF NOT EXISTS idempotency_keys_with_text ON idempotency_keys(id) WHERE has_text;
CREATE TABLE IF NOT EXISTS idempotency_usage(
    caller BLOB PRIMARY KEY,         -- empty for the sum of all callers
    size_bytes INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
"""
WITH_TEXT: Final = (
    "(SELECT * FROM idempotency_keys INDEXED BY idempotency_keys_with_text WHERE has_text)"
)
"""The records that an erasure reads."""
ATTACH: Final = "idempotency.attach"
REPETITIONS_SINCE: Final = 13
"""The entry version from which a session records the requests that repeated a key."""

_ALL_CALLERS: Final = b""
_EXPIRY_DELAY_MS: Final = 1_000  # so that one operation deletes the records of a whole second
_KEYED: Final = "k"  # prefixes the kind of a message id that came with an idempotency key
_PUBLISH_KINDS: Final = {
    "publish": message_ids.PUBLISHED,
    "emit": message_ids.PUBLISHED,
    "publish_later": message_ids.DELAYED,
}
_REUSED: Final = Rejection(
    "idempotency_key_reused", "this idempotency key was used for a different request; use a new key"
)
_TOO_COSTLY: Final = Rejection(
    "limit_exceeded", "a request with an idempotency key is not split into parts; send fewer items"
)

Run = Callable[[str, list[Any]], Any]


class OperationKey(NamedTuple):
    """The idempotency key of an operation, with the limits of the node that proposed it."""

    digest: bytes
    caller: bytes
    fingerprint: bytes
    window_ms: int
    bytes_max: int


def recall_logged(connection: apsw.Connection, fields: Any, name: str) -> Any:
    """Like `recall`, but reject the key of a logged operation unless it is a valid
    `OperationKey`."""
    match fields:
        case [bytes(), bytes(caller), bytes(), window_ms, bytes_max]:
            if caller and is_count(window_ms) and window_ms <= TTL_MS_MAX and is_count(bytes_max):
                return recall(connection, OperationKey(*fields), name)
    return malformed("an item of the operation has a wrong type or value")


def recall(connection: apsw.Connection, key: OperationKey, name: str) -> Any:
    """Return NEW, or the result to return instead of applying the request."""
    row: Any = connection.execute(
        "SELECT fingerprint, result, attachment FROM idempotency_keys WHERE digest = ?",
        (key.digest,),
    ).get
    if row is None:
        return NEW
    fingerprint, result, attachment = row
    if name == ATTACH:
        return NEW if attachment is None else [_unpack(attachment)]
    if fingerprint != key.fingerprint:
        return _REUSED
    return FORGOTTEN if result is None else _unpack(result)


def record_repetition(apply: ApplyContext, client_id: int, seq: int, recalled: Any) -> Any:
    """Record in its session that a request got the `recalled` result, and return its response.

    The client may resend the request after the key has expired, or has been used again.
    """
    if not client_id or apply.version < REPETITIONS_SINCE:
        return recalled
    first = apply.sessions.lookup(client_id, seq, apply.actor)
    if first is NEW:
        # A copy of a value could escape an erasure that has already passed the sessions.
        may_copy = isinstance(recalled, Rejection) or not _has_text(recalled)
        apply.sessions.record_result(client_id, seq, recalled if may_copy else FORGOTTEN)
        return recalled
    is_forgotten = isinstance(first, Rejection) and first.code == FORGOTTEN.code
    if is_forgotten and not isinstance(recalled, Rejection):
        return recalled
    return first


def run_and_record(
    apply: ApplyContext, key: OperationKey, run: Run, name: str, args: list[Any]
) -> Any:
    """Apply an operation for which `recall` returned NEW, and store its result."""
    if refusal := _space_refusal(apply.connection, key):
        return refusal
    result = _run_with_message_id(apply, run, name, args)
    if isinstance(result, Rejection):
        # The client port would apply the parts one by one, and a record covers only one operation.
        return _TOO_COSTLY if result.code == "too_costly" else result
    if name == ATTACH:
        packed = msgpack.packb(args[0])
        size = len(packed)
        apply.execute(
            "UPDATE idempotency_keys SET attachment = ?, has_text = 1, size_bytes = size_bytes + ?"
            " WHERE digest = ?",
            (packed, size, key.digest),
        )
    else:
        packed = msgpack.packb(result)
        size = len(packed) + IDEMPOTENCY_RECORD_BYTES
        expires_ms = apply.steady_ms + key.window_ms
        apply.execute(
            "INSERT INTO idempotency_keys VALUES(NULL, ?, ?, ?, ?, ?, ?, ?, NULL)",
            (key.digest, key.caller, key.fingerprint, expires_ms, size, _has_text(result), packed),
        )
    if apply.connection.changes():
        _add_usage(apply.connection, key.caller, size)
    if unwrapped(name, args)[0] == CALL:
        call_table.set_key(apply.connection, result[0], key.digest)
    return result


def settle(connection: apsw.Connection, digest: bytes, pending: Any, result: Any) -> None:
    """Replace the `pending` result of a call. None leaves its key unused, as a rejection does."""
    query = "SELECT id, caller, size_bytes FROM idempotency_keys WHERE digest = ? AND result = ?"
    row = connection.execute(query, (digest, msgpack.packb(pending))).get
    if row is None:  # it has expired
        return
    record_id, caller, old_size = row
    if result is None:
        size = 0
        connection.execute("DELETE FROM idempotency_keys WHERE id = ?", (record_id,))
    else:
        packed = msgpack.packb(result)
        size = len(packed) + IDEMPOTENCY_RECORD_BYTES
        connection.execute(
            "UPDATE idempotency_keys SET result = ?, size_bytes = ?, has_text = 1 WHERE id = ?",
            (packed, size, record_id),
        )
    _add_usage(connection, caller, size - old_size)


def attach(apply: ApplyContext, value: Any) -> list[Any]:
    """Apply the first `idempotency.attach` of a key. `run_and_record` stores the value."""
    return []


def expire(apply: ApplyContext, up_to_steady_ms: Any) -> int | Rejection:
    """Apply `idempotency.expire`, and return the number deleted. Never run ahead of the clock."""
    if not is_count(up_to_steady_ms):
        return malformed("idempotency.expire: expected a non-negative integer")
    rows = apply.execute(
        "SELECT id, caller, size_bytes FROM idempotency_keys WHERE expires_ms <= ?"
        " ORDER BY expires_ms, id LIMIT ?",
        (min(up_to_steady_ms, apply.steady_ms), IDEMPOTENCY_EXPIRED_MAX),
    ).fetchall()
    freed: Counter[bytes] = Counter()
    count = total = 0
    for record_id, caller, size in rows:
        apply.execute("DELETE FROM idempotency_keys WHERE id = ?", (record_id,))
        freed[caller] += size
        count, total = count + 1, total + size
        if total >= IDEMPOTENCY_EXPIRED_BYTES_MAX:
            break
    for caller, size in freed.items():
        _add_usage(apply.connection, caller, -size)
    return count


def next_expiry(connection: apsw.Connection) -> int | None:
    """Return the steady time at which to delete the oldest records, or None if there are none."""
    expires_ms = connection.execute("SELECT min(expires_ms) FROM idempotency_keys").get
    return None if expires_ms is None else int(expires_ms) + _EXPIRY_DELAY_MS


def erase(
    connection: apsw.Connection,
    record_id: int,
    edit: Callable[[Any], Any],
    is_erased: Callable[[int], bool],
) -> bool:
    """Pass a record's result through `edit`, and return whether the record has changed.

    If the result is the revision of a request that `is_erased`, its attached reply is erased too.
    """
    old: Any = connection.execute(
        "SELECT result, attachment FROM idempotency_keys WHERE id = ?", (record_id,)
    ).get
    packed, attachment = old
    if packed is None:
        return False
    result = edit(_unpack(packed))
    match result:
        case [int(call_id), str(status), bytes(), _] if status in STATUSES and is_erased(call_id):
            result = FORGOTTEN
    if attachment is not None and type(result) is int and is_erased(result):
        attachment = msgpack.packb(None)
    new = None if result is FORGOTTEN else msgpack.packb(result), attachment
    if new != old:
        statement = "UPDATE idempotency_keys SET result = ?, attachment = ? WHERE id = ?"
        connection.execute(statement, (*new, record_id))
    return bool(new != old)


def publish_with_id(name: str, args: list[Any]) -> tuple[str, str, Any, dict[str, Any]] | None:
    """Return the kind, topic, payload and options of a publish that has a message id."""
    match unwrapped(name, args):
        case inner, [str(topic), _, payload, _, _, {"message_id": str()} as options, *_] if (
            inner in _PUBLISH_KINDS
        ):
            return _PUBLISH_KINDS[inner], topic, payload, options
    return None


def count_full_callers(connection: apsw.Connection, bytes_max: int) -> int:
    """Count the callers that have used their share, so that their new keys are refused."""
    query = "SELECT size_bytes FROM idempotency_usage WHERE caller = ?"
    total = connection.execute(query, (_ALL_CALLERS,)).get or 0
    if total < bytes_max - total:
        return 0  # without reading all callers
    query = "SELECT count(*) FROM idempotency_usage WHERE caller != ? AND size_bytes >= ?"
    return int(connection.execute(query, (_ALL_CALLERS, bytes_max - total)).get)


def _space_refusal(connection: apsw.Connection, key: OperationKey) -> Rejection | None:
    """Refuse a new key once the caller's records take as much space as is still free.

    So one caller alone can fill half of the space, and always leaves some for the others.
    """
    query = "SELECT size_bytes FROM idempotency_usage WHERE caller = ?"
    own = connection.execute(query, (key.caller,)).get or 0
    total = connection.execute(query, (_ALL_CALLERS,)).get or 0
    if own < key.bytes_max - total:
        return None
    return Rejection(
        "idempotency_keys_full",
        f"the caller's idempotency keys use {own} bytes, which is its share of {key.bytes_max}; "
        "retry when some have expired, or raise limits.client.idempotency_bytes_max",
    )


def _add_usage(connection: apsw.Connection, caller: bytes, size: int) -> None:
    connection.execute(
        "INSERT INTO idempotency_usage VALUES(?1, ?3), (?2, ?3)"
        " ON CONFLICT DO UPDATE SET size_bytes = size_bytes + ?3",
        (caller, _ALL_CALLERS, size),
    )
    if size < 0:
        statement = "DELETE FROM idempotency_usage WHERE caller = ? AND NOT size_bytes"
        connection.execute(statement, (caller,))


def _run_with_message_id(apply: ApplyContext, run: Run, name: str, args: list[Any]) -> Any:
    """Apply an operation. A publish over HTTP also has its key as its message id.

    That finds an attempt that was made without a record: before the upgrade, through an older
    gateway, or by a native client. But a topic's publishers share its message ids, so the id must
    not suppress the event of another caller, or one whose own record has expired.
    """
    if (publish := publish_with_id(name, args)) is None:
        return run(name, args)
    kind, topic, payload, options = publish
    given = options[MESSAGE_ID]
    known = message_ids.find_duplicate(apply, kind, topic, given)
    if known is None:
        result = run(name, args)
        if not isinstance(result, Rejection):
            message_ids.remember(apply, _KEYED + kind, topic, given, result)
        return result
    # The message id is taken. Publish without it if it came with an idempotency key, whose record
    # would have matched a true repetition, or if another caller used it.
    if message_ids.find_duplicate(apply, _KEYED + kind, topic, given) == known:
        del options[MESSAGE_ID]
    elif (first := _publisher_and_payload(apply, kind, known)) is not None:
        first_publisher, first_payload = first
        if first_publisher != apply.actor:
            del options[MESSAGE_ID]
        elif first_payload != payload:
            return _REUSED
    return run(name, args)


def _publisher_and_payload(
    apply: ApplyContext, kind: str, known: int
) -> tuple[str | None, bytes] | None:
    """Describe the event that a message id refers to, if it can be read."""
    if kind == message_ids.DELAYED:
        return delayed.publisher_and_payload(apply.connection, known)
    event = apply.event_at(known)
    return None if event is None else (event.actor, event.data[0])


def _has_text(result: Any) -> bool:
    """Check whether a result has anything but integers and nils, and so may quote a value."""
    if isinstance(result, list | tuple):
        return any(map(_has_text, result))
    return not isinstance(result, int | None)


def _unpack(packed: bytes) -> Any:
    return msgpack.unpackb(packed, strict_map_key=False)
