"""Idempotency keys: the replicated record that makes a repeated request apply once.

A caller chooses the key, as with HTTP's `Idempotency-Key`. The state machine first calls
`recall_logged`. If the key has a record, the stored result is returned, or a rejection if the
request's *fingerprint* (a hash of it) differs. Otherwise `run_and_record` applies the request.

Two kinds of request get their outcome later. `settle` replaces the result of a call to a hook when
the call ends. `idempotency.attach` adds an *attachment* to a record: the reply that a request got.

A call that fails or expires frees its key. But it may have *overtaken* a delayed request of the
same session and key, whose sender has given up. Such a call leaves a second record, by which the
delayed request gets its outcome instead of running the hook.

A record is written in the same step as the operation whose result it holds. A rejection changes
nothing, so it leaves the key unused. A record is valid until `idempotency.expire` deletes it, and
is never evicted (docs/adr/0053-idempotency-keys.md).

The node that proposes an operation computes its `OperationKey`
(cluster/core/server/idempotency.py).
"""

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
from tremula.events.event import PublishedData
from tremula.limits.keys import (
    IDEMPOTENCY_EXPIRED_BYTES_MAX,
    IDEMPOTENCY_EXPIRED_MAX,
    IDEMPOTENCY_RECORD_BYTES,
    INTEGER_MAX,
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
REPEATED_CALLS_SINCE: Final = 15
"""The entry version from which a call's window begins at its end, it can overtake a request, and
its fingerprint can have several digests."""
DIGEST_BYTES: Final = 16

_ALL_CALLERS: Final = b""
_CLIENT_ID_BYTES: Final = 8
_EXPIRY_DELAY_MS: Final = 1_000  # so that one operation deletes the records of a whole second
_KEYED: Final = "k"  # prefixes the kind of a message id that came with an idempotency key
_PUBLISH_KINDS: Final = {
    "publish": message_ids.PUBLISHED,
    "emit": message_ids.PUBLISHED,
    "publish_later": message_ids.DELAYED,
}
_REUSED: Final = Rejection(  # sessions store it, so another text needs an entry version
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
    fingerprint: bytes  # one digest for each equivalent form of the request
    window_ms: int
    bytes_max: int


def recall_logged(
    apply: ApplyContext, fields: Any, client_id: int, seq: int, name: str, args: list[Any]
) -> Any:
    """Return NEW, or the response to a logged operation whose key has these `fields`."""
    if not _is_key(fields):
        problem = malformed("an item of the operation has a wrong type or value")
        return _record_repetition(apply, client_id, seq, problem)
    key = OperationKey(*fields)
    is_call = apply.version >= REPEATED_CALLS_SINCE and unwrapped(name, args)[0] == CALL
    known = recall(apply.connection, key, name)
    if known is NEW and is_call:
        known = _recall_overtaking(apply.connection, key, client_id, seq)
    if known is NEW:
        return NEW
    if is_call and client_id and not _has_text(known):  # it is the id of a call
        # A request that has had a response must not get the failure of a later call.
        first = apply.sessions.lookup(client_id, seq, apply.actor)
        if first is not NEW:
            return first
    response = _record_repetition(apply, client_id, seq, known)
    if is_call and response == [waiting_call(apply.connection, key)]:
        _record_overtaking(apply, key, client_id, seq, response[0])
    return response


def _is_key(fields: Any) -> bool:
    match fields:
        case [bytes(), bytes(caller), bytes(), window_ms, bytes_max] if caller:
            return is_count(window_ms) and window_ms <= TTL_MS_MAX and is_count(bytes_max)
    return False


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
    if fingerprint != key.fingerprint and not _forms(fingerprint) & _forms(key.fingerprint):
        return _REUSED
    return FORGOTTEN if result is None else _unpack(result)


def _forms(fingerprint: bytes) -> set[bytes]:
    starts = range(0, len(fingerprint), DIGEST_BYTES)
    return {fingerprint[start : start + DIGEST_BYTES] for start in starts}


def waiting_call(connection: apsw.Connection, key: OperationKey) -> int | None:
    """Return the id of the call that has this key, unless it has ended."""
    query = "SELECT result FROM idempotency_keys WHERE digest = ? AND NOT has_text"
    packed = connection.execute(query, (key.digest,)).get
    match packed and _unpack(packed):
        case [int(call_id)] if call_table.find_waiting(connection, call_id):
            return call_id
    return None


def _record_repetition(apply: ApplyContext, client_id: int, seq: int, recalled: Any) -> Any:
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
    apply: ApplyContext, fields: Any, client_id: int, seq: int, run: Run, name: str, args: list[Any]
) -> Any:
    """Apply an operation for which `recall_logged` returned NEW, and store its result."""
    key = OperationKey(*fields)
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
        if apply.connection.changes():
            _add_usage(apply.connection, key.caller, size)
        return result
    start_ms = apply.steady_ms
    if unwrapped(name, args)[0] == CALL:
        (call_id,) = result
        call_table.set_key(apply.connection, call_id, key.digest)
        if apply.version >= REPEATED_CALLS_SINCE:
            start_ms = call_table.deadline_ms(apply.connection, call_id)  # `settle` corrects it
            _record_overtaking(apply, key, client_id, seq, call_id)
    _insert(apply.connection, key, result, start_ms + key.window_ms)
    return result


def _insert(connection: apsw.Connection, key: OperationKey, result: Any, expires_ms: int) -> None:
    packed = msgpack.packb(result)
    size = len(packed) + IDEMPOTENCY_RECORD_BYTES
    connection.execute(
        "INSERT INTO idempotency_keys VALUES(NULL, ?, ?, ?, ?, ?, ?, ?, NULL)",
        (key.digest, key.caller, key.fingerprint, expires_ms, size, _has_text(result), packed),
    )
    _add_usage(connection, key.caller, size)


def _delete(connection: apsw.Connection, first_digest: bytes, last_digest: bytes) -> None:
    rows: list[Any] = connection.execute(
        "DELETE FROM idempotency_keys WHERE digest BETWEEN ? AND ? RETURNING caller, size_bytes",
        (first_digest, last_digest),
    ).fetchall()
    for caller, size in rows:
        _add_usage(connection, caller, -size)


def _in_session(digest: bytes, client_id: int) -> bytes:
    """Return the digest of the record `[seq, call id]` that an overtaking call leaves."""
    return digest + client_id.to_bytes(_CLIENT_ID_BYTES)


def _record_overtaking(
    apply: ApplyContext, key: OperationKey, client_id: int, seq: int, call_id: int
) -> None:
    """Record that a request waits for a call, if earlier ones of its session may still arrive."""
    connection = apply.connection
    if not apply.sessions.has_gap_before(client_id, seq) or _space_refusal(connection, key):
        return
    own = key._replace(digest=_in_session(key.digest, client_id))
    newest = [seq, call_id]
    if isinstance(stored := recall(connection, own, CALL), list):
        newest = max(newest, stored)
    _delete(connection, own.digest, own.digest)
    _insert(connection, own, newest, call_table.deadline_ms(connection, call_id) + key.window_ms)


def _recall_overtaking(
    connection: apsw.Connection, key: OperationKey, client_id: int, seq: int
) -> Any:
    """Return NEW, or `[id]` of the call that has overtaken this request."""
    match recall(connection, key._replace(digest=_in_session(key.digest, client_id)), CALL):
        case [int(newest_seq), call_id] if seq < newest_seq:
            return [call_id]
    return NEW


def settle(apply: ApplyContext, digest: bytes, call_id: int, result: Any) -> None:
    """Store the result of a call that is about to end. None frees its key, as a rejection does."""
    connection = apply.connection
    row = connection.execute(
        "SELECT id, caller, size_bytes, expires_ms FROM idempotency_keys"
        " WHERE digest = ? AND result = ?",
        (digest, msgpack.packb([call_id])),
    ).get
    if row is None:  # it has expired
        return
    if result is None:
        _delete(connection, digest, digest)
        return
    record_id, caller, old_size, expires_ms = row
    if apply.version >= REPEATED_CALLS_SINCE:
        expires_ms -= call_table.deadline_ms(connection, call_id) - apply.steady_ms
        _delete(connection, _in_session(digest, 0), _in_session(digest, INTEGER_MAX))
    packed = msgpack.packb(result)
    size = len(packed) + IDEMPOTENCY_RECORD_BYTES
    connection.execute(
        "UPDATE idempotency_keys SET result = ?, size_bytes = ?, expires_ms = ?, has_text = 1"
        " WHERE id = ?",
        (packed, size, expires_ms, record_id),
    )
    _add_usage(connection, caller, size - old_size)


def migrate(apply: ApplyContext, old_version: int) -> None:
    """Extend the keys of the calls that wait at the upgrade by the time that they have left."""
    if old_version < REPEATED_CALLS_SINCE <= apply.version:
        waiting = apply.execute(
            "SELECT due_ms - ?1, key_digest FROM calls WHERE status IS NULL AND due_ms > ?1",
            (apply.steady_ms,),
        ).fetchall()
        statement = "UPDATE idempotency_keys SET expires_ms = expires_ms + ? WHERE digest = ?"
        apply.connection.executemany(statement, waiting)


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
    return None if event is None else (event.actor, event.data[PublishedData.PAYLOAD])


def _has_text(result: Any) -> bool:
    """Check whether a result has anything but integers and nils, and so may quote a value."""
    if isinstance(result, list | tuple):
        return any(map(_has_text, result))
    return not isinstance(result, int | None)


def _unpack(packed: bytes) -> Any:
    return msgpack.unpackb(packed, strict_map_key=False)
