"""Detect loops of handlers whose writes multiply, and reject them (docs/adr/0083-loops.md).

A write can trigger a handler that writes again. Each such step is a *hop*, and the hop limit bounds
the length of this chain of causes. But if two handlers rewrite a key on each of its changes, the
writes double at every hop. So the state machine also limits the width, with `LoopGuard`:

- The *lineage* of a write is the earlier writes in its chain that changed the same key. For a
  handler that has raised its hop limit, its own earlier writes form a second lineage.
- A loop is identified by its *origin*, the oldest write of the lineage.
- A write becomes a *branch* when two others descend from it. When a loop has too many branches, its
  further writes are rejected, with an error that names the handlers.

Most writes of a handler never trigger it again. So in a handler's lineage, a write counts only once
it has a child of its own.
"""

from collections.abc import Callable
from itertools import takewhile
from typing import Any, Final, NamedTuple

import msgpack

from pubsub import chains, released_loops
from pubsub.apply import Apply
from pubsub.chains import Ancestor, ChainReader
from tremula.events import sources
from tremula.events.addressing import KEY_CHANGES
from tremula.events.event import expand_meta, topic_name
from tremula.limits.events import EFFECT_HOPS_MAX
from tremula.limits.keys import HANDLER_LOOP_WRITES_MAX, LOOP_DEPTH_MIN, LOOP_WRITES_MAX
from tremula.values.rejection import Rejection

SINCE: Final = released_loops.SINCE
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS loops(
    id INTEGER PRIMARY KEY,
    kind TEXT NOT NULL,              -- what repeats: 'key' or 'handler'
    origin INTEGER NOT NULL,         -- the revision of the oldest write of its lineages
    branches INTEGER NOT NULL,       -- not counting those that were the deepest so far
    hops INTEGER NOT NULL,           -- of the deepest branch
    handlers TEXT NOT NULL,          -- that have written in it, separated by spaces
    UNIQUE(origin, kind)
) STRICT;
CREATE TABLE IF NOT EXISTS loop_writes(
    id INTEGER PRIMARY KEY,
    kind TEXT NOT NULL,
    revision INTEGER NOT NULL,
    origin INTEGER NOT NULL,         -- of its loop
    descendants INTEGER NOT NULL,    -- its children and grandchildren in that loop
    UNIQUE(revision, kind)
) STRICT;
"""
_ROWS_MAX: Final = 65_536  # of each table; older rows are deleted. The same on all nodes.


class _Rule(NamedTuple):
    kind: str
    branches_max: int
    verb: str  # for the error


_SAME_KEY: Final = _Rule("key", LOOP_WRITES_MAX, "changed it")
_SAME_HANDLER: Final = _Rule("handler", HANDLER_LOOP_WRITES_MAX, "branched")


class LoopGuard:
    """Applies the writes that are deep in a chain of causes, and rejects those of a loop."""

    def __init__(self, apply: Apply) -> None:
        self._apply = apply
        self._chain = ChainReader(apply)
        self._is_running = False

    def run_request(self, run: Callable[[str, Any], Any], name: str, args: Any) -> Any:
        """Apply a request that names its source, unless it exceeds that source's hop limit."""
        return self._chain.check_hops() or run(name, args)

    def is_needed(self) -> bool:
        """Return whether the current operation must go through `run`."""
        apply = self._apply
        if apply.version < SINCE or self._is_running:
            return False
        if self._chain.has_raised_limit(sources.in_meta(apply.meta)):
            return True
        return any(each.key is not None for each in self._chain.ancestors())

    def run(self, operation: Callable[[], Any]) -> Any:
        """Apply an operation, and undo it if it belongs to a loop that has too many branches."""
        apply = self._apply
        ancestors = list(self._chain.ancestors())
        first = len(apply.packed_events)

        def run_and_count() -> Any:
            result = operation()
            if isinstance(result, Rejection):
                return result
            return self._count_events(apply.packed_events[first:], ancestors) or result

        self._is_running = True
        result = apply.atomically(run_and_count)
        self._is_running = False
        return result

    def _count_events(self, packed: list[bytes], ancestors: list[Ancestor]) -> Rejection | None:
        """Count an operation's events for each key that they change, and then for its handler."""
        apply = self._apply
        for key in _changed_keys(packed):
            if problem := self._count_key(key, ancestors):
                return problem
        source = sources.in_meta(apply.meta)
        if not self._chain.has_raised_limit(source):
            return None
        # A hook that runs in jobs has two events for each hop.
        by_hops = {each.hops: each for each in ancestors if each.source == source}
        return self._count(_SAME_HANDLER, list(by_hops.values()))

    def _count_key(self, key: str, ancestors: list[Ancestor]) -> Rejection | None:
        if self._apply.version < chains.SINCE:
            return released_loops.count(self._apply, key, ancestors)
        return self._count(_SAME_KEY, [each for each in ancestors if each.key == key])

    def _count(self, rule: _Rule, lineage: list[Ancestor]) -> Rejection | None:
        """Add the current write to the loop of its lineage, or reject it.

        `lineage` starts with the newest write. The steps are: find the loop's origin, reject the
        write if the loop already has too many branches, count the write as a descendant, and store
        the new number of branches.
        """
        meta = self._apply.meta
        # A cycle of many handlers repeats only a few times among the ancestors that are read.
        _, _, _, hops, _ = expand_meta(meta)
        depth_min = 2 if hops > EFFECT_HOPS_MAX else LOOP_DEPTH_MIN
        if len(lineage) < depth_min:
            return None
        execute = self._apply.connection.execute
        parent, grandparent = lineage[:2]
        # The origin of a long chain is too far back to be read, so each write's row stores it.
        query = "SELECT origin FROM loop_writes WHERE revision = ? AND kind = ?"
        origin = execute(query, (grandparent.write, rule.kind)).get or lineage[-1].write
        is_first_child = execute(query, (parent.write, rule.kind)).get is None
        query = "SELECT branches, hops, handlers FROM loops WHERE origin = ? AND kind = ?"
        branches, deepest, stored = execute(query, (origin, rule.kind)).get or (0, 0, "")
        handlers = sorted({*stored.split(), *self._writers_after(parent)})[: chains.NAMES_MAX]
        # Rejecting a later write of the same effects would undo the count that reached the limit.
        if is_first_child and branches >= rule.branches_max:
            loop = chains.name_loop(handlers, chains.subject_of(parent))
            times = f"more than {rule.branches_max} times since revision {origin}"
            return Rejection("hops_exceeded", f"{loop} has {rule.verb} {times}")
        counted = [grandparent, parent]
        if rule is _SAME_HANDLER:
            counted = [grandparent] if is_first_child else []
            query = "INSERT OR IGNORE INTO loop_writes VALUES(NULL, ?, ?, ?, 0)"
            execute(query, (rule.kind, parent.write, origin))
        for ancestor in counted:
            # An ancestor becomes a branch when it gets its second descendant.
            if self._add_descendant(rule, ancestor, origin) != 2:
                continue
            if ancestor.hops > deepest:  # a chain that only gets longer is left to the hop limit
                deepest = ancestor.hops
            else:
                branches += 1
        execute(
            "INSERT INTO loops VALUES(NULL, ?1, ?2, ?3, ?4, ?5)"
            " ON CONFLICT(origin, kind) DO UPDATE SET branches = ?3, hops = ?4, handlers = ?5",
            (rule.kind, origin, branches, deepest, " ".join(handlers)),
        )
        for table in ("loops", "loop_writes"):
            execute(f"DELETE FROM {table} WHERE id <= (SELECT max(id) FROM {table}) - {_ROWS_MAX}")
        return None

    def _add_descendant(self, rule: _Rule, ancestor: Ancestor, origin: int) -> int:
        """Return the new number of a write's descendants."""
        descendants: int = self._apply.connection.execute(
            "INSERT INTO loop_writes VALUES(NULL, ?, ?, ?, 1) ON CONFLICT(revision, kind)"
            " DO UPDATE SET descendants = descendants + 1 RETURNING descendants",
            (rule.kind, ancestor.write, origin),
        ).get
        return descendants

    def _writers_after(self, parent: Ancestor) -> list[str]:
        """Return the handlers that have led from `parent` to the current write."""
        between = takewhile(lambda each: each.revision > parent.revision, self._chain.ancestors())
        writers = [sources.in_meta(self._apply.meta), *(each.source for each in between)]
        return [sources.name_in(each) for each in writers if each is not None]


def _changed_keys(packed_events: list[bytes]) -> list[str]:
    """Return each key that these events change, once."""
    packed = b"".join(packed_events)
    unpacker = msgpack.Unpacker(strict_map_key=False, max_buffer_size=len(packed))
    unpacker.feed(packed)
    keys = (key for topic, key, _, _ in unpacker if topic_name(topic) in KEY_CHANGES)
    return list(dict.fromkeys(keys))
