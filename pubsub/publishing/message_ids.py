"""Deduplicate published events by message id.

An id is scoped to its topic and is remembered for `MESSAGE_ID_WINDOW_MS` on the elapsed clock. Its
row is keyed by a digest of both, so rows stay small. The key starts with a generation that is one
window long. New ids are therefore inserted into a recent part of the index, and expired ids are
adjacent and can be deleted in slices.
"""

from hashlib import blake2b
from typing import Final

import apsw

from pubsub.apply import Apply
from tremula.limits.events import MESSAGE_ID_WINDOW_MS, MESSAGE_IDS_EXPIRED_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS message_ids(
    generation INTEGER NOT NULL,     -- elapsed_ms / MESSAGE_ID_WINDOW_MS
    digest BLOB NOT NULL,            -- of kind, topic and id
    result INTEGER NOT NULL,         -- the result of the first request with this id
    elapsed_ms INTEGER NOT NULL,
    PRIMARY KEY(generation, digest)
) STRICT, WITHOUT ROWID;
"""

PUBLISHED: Final = "p"
DELAYED: Final = "d"
"""The kinds of publish, whose result is a revision or the id of a delayed event.

A delayed event is never a duplicate of an immediate one.
"""

_DIGEST_BYTES: Final = 16


def find_duplicate(apply: Apply, kind: str, topic: str, message_id: str) -> int | None:
    """Return the result of the first publish with this id, or None."""
    digest = _digest(kind, topic, message_id)
    generation = apply.elapsed_ms // MESSAGE_ID_WINDOW_MS
    found = _find(apply, generation - 1, digest)
    return _find(apply, generation, digest) if found is None else found


def remember(apply: Apply, kind: str, topic: str, message_id: str, result: int) -> int | None:
    """Record the result of a publish. For a duplicate, return the original result instead."""
    digest = _digest(kind, topic, message_id)
    generation = apply.elapsed_ms // MESSAGE_ID_WINDOW_MS
    # Two statements are faster than a single one that does both.
    found = _find(apply, generation - 1, digest)
    if found is not None:
        return found
    apply.connection.execute(
        "INSERT INTO message_ids VALUES(?, ?, ?, ?) ON CONFLICT DO NOTHING",
        (generation, digest, result, apply.elapsed_ms),
    )
    return None if apply.connection.changes() else _find(apply, generation, digest)


def forget(apply: Apply, up_to_elapsed_ms: object) -> int | Rejection:
    """Apply `message.forget`, and return the number of ids deleted.

    Never run ahead of the clock.
    """
    if not is_count(up_to_elapsed_ms):
        return malformed("message.forget: expected a non-negative integer")
    assert isinstance(up_to_elapsed_ms, int)
    # The previous generation may still hold ids within the window.
    oldest_kept = min(up_to_elapsed_ms, apply.elapsed_ms) // MESSAGE_ID_WINDOW_MS - 1
    apply.connection.execute(
        "DELETE FROM message_ids WHERE (generation, digest) IN (SELECT generation, digest"
        " FROM message_ids WHERE generation < ? ORDER BY generation, digest LIMIT ?)",
        (oldest_kept, MESSAGE_IDS_EXPIRED_MAX),
    )
    return apply.connection.changes()


def next_due(connection: apsw.Connection) -> int | None:
    """Return the elapsed time at which the oldest ids can be deleted, or None if there are none."""
    oldest = connection.execute("SELECT min(generation) FROM message_ids").get
    return None if oldest is None else (int(oldest) + 2) * MESSAGE_ID_WINDOW_MS


def _find(apply: Apply, generation: int, digest: bytes) -> int | None:
    """Return a result that is within the window, as all in the current generation are."""
    result: int | None = apply.connection.execute(
        "SELECT result FROM message_ids WHERE generation = ? AND digest = ? AND elapsed_ms > ?",
        (generation, digest, apply.elapsed_ms - MESSAGE_ID_WINDOW_MS),
    ).get
    return result


def _digest(kind: str, topic: str, message_id: str) -> bytes:
    # Topics contain no spaces, so the string is unambiguous.
    text = f"{kind} {topic} {message_id}"
    return blake2b(text.encode(), digest_size=_DIGEST_BYTES).digest()
