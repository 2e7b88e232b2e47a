"""End and name the loops in which handlers keep rewriting a key (docs/adr/0083-loops.md).

The hop limit bounds the length of a chain, but two handlers that react to every change of a key
double its width at each hop. So the changes of a key that descend from several earlier changes of
the same key are counted, for each change that began such a loop.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import msgpack

from pubsub.apply import Apply
from tremula.events.addressing import KEY_CHANGES
from tremula.events.event import JOB_SUBMITTED, SYSTEM_TOPICS, expand_meta, topic_name
from tremula.events.key_changes import KEY_CHANGED
from tremula.limits.keys import LOOP_DEPTH_MIN, LOOP_WRITES_MAX
from tremula.values.arguments import is_count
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
# Apply depends on these three.
_LOOPS_MAX: Final = 65_536  # older rows are deleted
_ANCESTORS_MAX: Final = 48  # a hop may take several events, as for a job
_HANDLERS_MAX: Final = 8


class _Ancestor(NamedTuple):
    """An event in a chain of causes."""

    revision: int
    topic: str
    key: str | None  # only of a key change
    job_name: str | None  # only of a submission
    cause: object


class LoopGuard:
    """Applies the writes that are deep in a chain of causes, and rejects those of a loop."""

    def __init__(self, apply: Apply) -> None:
        self._apply = apply
        self._is_running = False
        self._log_index = 0  # of the entry for which `_known` holds
        self._known: dict[int, _Ancestor | None] = {}

    def is_needed(self) -> bool:
        """Return whether the current operation must go through `run`. Hot path."""
        apply = self._apply
        _, _, cause, hops, _ = expand_meta(apply.meta)
        if hops < LOOP_DEPTH_MIN or apply.version < SINCE or self._is_running:
            return False
        return any(each.key is not None for each in self._ancestors(cause))

    def run(self, operation: Callable[[], Any]) -> Any:
        """Apply an operation, and undo it if it changes a key once too often."""
        apply = self._apply
        ancestors = list(self._ancestors(expand_meta(apply.meta)[2]))
        first = len(apply.packed_events)

        def run_and_count() -> Any:
            result = operation()
            if isinstance(result, Rejection):
                return result
            for key in _changed_keys(apply.packed_events[first:]):
                if problem := self._count(key, ancestors):
                    return problem
            return result

        self._is_running = True
        result = apply.atomically(run_and_count)
        self._is_running = False
        return result

    def describe(self, revision: int) -> str | None:
        """Describe the loop that has led to an event, or return None if nothing repeats."""
        ancestors = list(self._ancestors(revision))
        handled = next((each for each in ancestors if each.job_name is None), None)
        if handled is None:
            return None
        if sum((each.topic, each.key) == (handled.topic, handled.key) for each in ancestors) < 2:
            return None
        subject = f'topic "{handled.topic}"' if handled.key is None else f'key "{handled.key}"'
        return self._name_loop(subject, ancestors)

    def _count(self, key: str, ancestors: list[_Ancestor]) -> Rejection | None:
        changes = [each.revision for each in ancestors if each.key == key]
        if not changes:
            return None
        execute, origin = self._apply.connection.execute, changes[-1]
        row: Any = execute("SELECT writes, handlers FROM key_loops WHERE origin = ?", (origin,)).get
        writes, stored = row or (0, "")
        writes += len(changes) >= LOOP_DEPTH_MIN
        if writes > LOOP_WRITES_MAX:
            loop = self._name_loop(f'key "{key}"', ancestors)
            return Rejection(
                "hops_exceeded",
                f"{loop} has changed it more than {LOOP_WRITES_MAX} times since revision {origin}",
            )
        handlers = sorted({*stored.split(), *self._writer(ancestors)})[:_HANDLERS_MAX]
        execute(
            "INSERT INTO key_loops VALUES(NULL, ?1, ?2, ?3)"
            " ON CONFLICT(origin) DO UPDATE SET writes = ?2, handlers = ?3",
            (origin, writes, " ".join(handlers)),
        )
        if row is None:
            query = "DELETE FROM key_loops WHERE id <= (SELECT max(id) FROM key_loops) - ?"
            execute(query, (_LOOPS_MAX,))
        return None

    def _name_loop(self, subject: str, ancestors: list[_Ancestor]) -> str:
        """Name the handlers that have rewritten any key of the chain."""
        handlers = set(self._writer(ancestors))
        for (stored,) in self._apply.connection.executemany(
            "SELECT handlers FROM key_loops WHERE origin = ?",
            [(each.revision,) for each in ancestors],
        ):
            handlers.update(str(stored).split())
        names = ", ".join(f'"{name}"' for name in sorted(handlers)[:_HANDLERS_MAX])
        return f"a loop of {names or 'handlers'} on {subject}"

    def _writer(self, ancestors: list[_Ancestor]) -> list[str]:
        """Return the handler or job whose effects these are. A request does not name its sender."""
        name = self._apply.handler or (ancestors[0].job_name if ancestors else None)
        return [name] if name else []

    def _ancestors(self, cause: object) -> Iterator[_Ancestor]:
        """Yield the retained causes of an operation, from the newest."""
        if self._log_index != self._apply.log_index:
            self._log_index, self._known = self._apply.log_index, {}
        before = self._apply.base_revision + 1
        for _ in range(_ANCESTORS_MAX):
            if not (isinstance(cause, int) and is_count(cause) and cause < before):
                return
            if cause not in self._known:
                self._known[cause] = self._load(cause)
            if (ancestor := self._known[cause]) is None:
                return
            yield ancestor
            before, cause = cause, ancestor.cause

    def _load(self, revision: int) -> _Ancestor | None:
        event = self._apply.event_at(revision)
        if event is None:
            return None
        key = event.key if event.topic in (*KEY_CHANGES, KEY_CHANGED) else None
        job_name = event.data[2] if event.topic == SYSTEM_TOPICS[JOB_SUBMITTED] else None
        return _Ancestor(revision, event.topic, key, job_name, event.causation_id)


def _changed_keys(packed_events: list[bytes]) -> list[str]:
    """Return each key that these events change, once."""
    packed = b"".join(packed_events)
    unpacker = msgpack.Unpacker(strict_map_key=False, max_buffer_size=len(packed))
    unpacker.feed(packed)
    keys = (key for topic, key, _, _ in unpacker if topic_name(topic) in KEY_CHANGES)
    return list(dict.fromkeys(keys))
