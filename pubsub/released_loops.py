"""The loop protection that Raft entries of version 13 apply. Newer ones use `loops`.

Those entries must give the same state as when they were written, so this must not change.

A handler's write can trigger a handler that writes the same key again. The *ancestors* of a write
are the events in its chain of causes, from the newest. This rule counts each write whose ancestors
include several changes of its key. The count belongs to the oldest of those changes, the *origin*.
Beyond `LOOP_WRITES_MAX`, writes are rejected with an error that names the handlers.
"""

from typing import Any, Final

from pubsub.apply import Apply
from pubsub.chains import NAMES_MAX, Ancestor, ChainReader, name_loop, subject_of
from tremula.events import sources
from tremula.limits.events import EFFECT_HOPS_MAX
from tremula.limits.keys import LOOP_DEPTH_MIN, LOOP_WRITES_MAX
from tremula.values.rejection import Rejection

SINCE: Final = 13  # entry version
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS key_loops(
    id INTEGER PRIMARY KEY,
    origin INTEGER NOT NULL UNIQUE,  -- the revision of the key's first change in the chain
    writes INTEGER NOT NULL,         -- that descend from at least LOOP_DEPTH_MIN changes of the key
    handlers TEXT NOT NULL           -- whose effects have rewritten it, separated by spaces
) STRICT;
"""
_LOOPS_MAX: Final = 65_536  # older rows are deleted


def reject_hops(apply: Apply) -> Rejection:
    """Return the rejection of effects beyond the hop limit."""
    detail = f"a chain of more than {EFFECT_HOPS_MAX} effects"
    ancestors = list(ChainReader(apply).ancestors()) if apply.version >= SINCE else []
    handled = next((each for each in ancestors if each.job_name is None), None)
    subjects = [(each.topic, each.key) for each in ancestors]
    if handled is not None and subjects.count((handled.topic, handled.key)) > 1:
        detail += f": {_name_loop(apply, subject_of(handled), ancestors)}"
    return Rejection("hops_exceeded", detail)


def count(apply: Apply, key: str, ancestors: list[Ancestor]) -> Rejection | None:
    """Count a change of a key, and reject it if there are too many."""
    changes = [each.revision for each in ancestors if each.key == key]
    if not changes:
        return None
    execute, origin = apply.connection.execute, changes[-1]
    row: Any = execute("SELECT writes, handlers FROM key_loops WHERE origin = ?", (origin,)).get
    writes, stored = row or (0, "")
    writes += len(changes) >= LOOP_DEPTH_MIN
    if writes > LOOP_WRITES_MAX:
        loop = _name_loop(apply, f'key "{key}"', ancestors)
        return Rejection(
            "hops_exceeded",
            f"{loop} has changed it more than {LOOP_WRITES_MAX} times since revision {origin}",
        )
    handlers = sorted({*stored.split(), *_writer(apply, ancestors)})[:NAMES_MAX]
    execute(
        "INSERT INTO key_loops VALUES(NULL, ?1, ?2, ?3)"
        " ON CONFLICT(origin) DO UPDATE SET writes = ?2, handlers = ?3",
        (origin, writes, " ".join(handlers)),
    )
    if row is None:
        query = "DELETE FROM key_loops WHERE id <= (SELECT max(id) FROM key_loops) - ?"
        execute(query, (_LOOPS_MAX,))
    return None


def _name_loop(apply: Apply, subject: str, ancestors: list[Ancestor]) -> str:
    """Name the handlers that have rewritten any key of the chain."""
    handlers = _writer(apply, ancestors)
    for (stored,) in apply.connection.executemany(
        "SELECT handlers FROM key_loops WHERE origin = ?", [(each.revision,) for each in ancestors]
    ):
        handlers += str(stored).split()
    return name_loop(handlers, subject)


def _writer(apply: Apply, ancestors: list[Ancestor]) -> list[str]:
    """Return the handler or job whose effects these are. A request does not name its sender."""
    if apply.source is not None:
        return [sources.name_in(apply.source)]
    name = ancestors[0].job_name if ancestors else None
    return [name] if name else []
