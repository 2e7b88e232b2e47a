"""Key reservations as Raft entries of version 13 apply them. Newer ones use `reservations`.

Do not change this code: those entries must give the same state as when they were written.

A handler's transaction *conflicts* if a key that it has read changes before it commits. It then
runs again, and reserves all keys that it has read, without a limit on how often. The transactions
of newer events may not write those keys, so the oldest one makes progress. After repeated
conflicts, ordinary writes to the keys are briefly delayed too.
"""

from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Any, Final

from pubsub.apply import Apply
from tremula.limits.keys import RESERVATION_MS_MAX, WRITE_DELAY_CONFLICTS, WRITE_DELAY_MS_MAX
from tremula.values.read_sets import CONFLICT, reservation_ms, written_keys
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS key_reservations(
    key_digest BLOB PRIMARY KEY,
    revision INTEGER NOT NULL,       -- of the event or job that holds it
    until_ms INTEGER NOT NULL,       -- on the elapsed clock
    conflicts INTEGER NOT NULL,      -- since it last delayed writes
    delay_until_ms INTEGER NOT NULL  -- other writes wait until then; 0 if they never had to
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS key_reservations_by_revision ON key_reservations(revision);
CREATE INDEX IF NOT EXISTS key_reservations_by_end ON key_reservations(until_ms);
CREATE INDEX IF NOT EXISTS key_reservations_by_delay ON key_reservations(delay_until_ms);
"""


def validate(apply: Apply, events: Sequence[int], check: Any, writes: Any) -> Rejection | None:
    """Reject a transaction whose reads have changed, or whose writes are reserved.

    `events` are the revisions that it handles. `check` is `[operation, [reads, reserve_ms,
    positions of read-only keys]]`, of which the last two are optional.
    """
    revision = min(events)
    has_reservations = _exist(apply)
    if has_reservations:
        written = written_keys(writes) or ()
        if problem := _reject_reserved(apply, revision, written):
            return problem
    result: Rejection | None = apply.run(*check)
    if result is not None and result.code == CONFLICT:
        reads = check[1][0]
        reserve_ms, read_only = [*check[1], None, None][1:3]
        if reserve_ms:
            keys = [key for at, (key, _) in enumerate(reads) if at not in (read_only or ())]
            _reserve(apply, revision, keys, reserve_ms)
    elif has_reservations:
        _release(apply, events)
    return result


def _exist(apply: Apply) -> bool:
    """Return whether any key is reserved, after removing expired reservations. Hot path."""
    execute = apply.connection.execute
    until_ms = execute("SELECT min(until_ms) FROM key_reservations").get
    if until_ms is not None and until_ms <= apply.elapsed_ms:
        execute("DELETE FROM key_reservations WHERE until_ms <= ?", (apply.elapsed_ms,))
    return until_ms is not None


def _reject_reserved(apply: Apply, revision: int, keys: Iterable[str]) -> Rejection | None:
    """Reject writes to keys that an older event has reserved."""
    query = "SELECT 1 FROM key_reservations WHERE key_digest = ? AND revision < ?"
    for key in keys:
        if apply.connection.execute(query, (_digest(key), revision)).get:
            return Rejection(
                "key_reserved", f'the key "{key}" is reserved for an older transaction'
            )
    return None


def _reserve(apply: Apply, revision: int, keys: Iterable[str], duration_ms: int) -> None:
    """Reserve those of the keys that no older event has."""
    now_ms = apply.elapsed_ms
    until_ms = now_ms + min(duration_ms, RESERVATION_MS_MAX)
    apply.connection.executemany(
        "INSERT INTO key_reservations VALUES(?1, ?2, ?3, 1, 0) ON CONFLICT DO UPDATE"
        " SET revision = ?2, until_ms = ?3, conflicts = conflicts + (delay_until_ms <= ?4)"
        " WHERE ?2 <= revision",
        [(_digest(key), revision, until_ms, now_ms) for key in dict.fromkeys(keys)],
    )
    if duration_ms <= reservation_ms(WRITE_DELAY_MS_MAX):  # a slower function would gain nothing
        # A delay is never extended, so all nodes end it together, and writers get their turn.
        apply.connection.execute(
            "UPDATE key_reservations SET conflicts = 0, delay_until_ms = ?"
            " WHERE revision = ? AND conflicts >= ?",
            (min(until_ms, now_ms + WRITE_DELAY_MS_MAX), revision, WRITE_DELAY_CONFLICTS),
        )


def is_first_conflict(apply: Apply, revision: int) -> bool:
    """Return whether an event has reserved a key with its latest conflict, and not before."""
    query = "SELECT 1 FROM key_reservations WHERE revision = ? AND conflicts = 1 LIMIT 1"
    return bool(apply.connection.execute(query, (revision,)).get)


def _release(apply: Apply, revisions: Iterable[int]) -> None:
    """End the reservations of these events."""
    rows = [(revision,) for revision in revisions]
    apply.connection.executemany("DELETE FROM key_reservations WHERE revision = ?", rows)


def _digest(key: str) -> bytes:
    return sha256(key.encode()).digest()[:16]
