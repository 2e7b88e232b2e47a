"""End a branching loop of hooks in a `FakeCluster`, by the rule of docs/adr/0083-loops.md.

The limit on hops ends a plain chain of hooks that trigger each other. But if each write causes two
more, their number explodes long before that limit.

A write's *lineage* is those of its causes that changed the same key, or, for a hook with a raised
`max_hops`, that the same hook wrote. Writes whose lineage has the same start form one loop. A write
counts as a *branch* once it has two children or grandchildren, unless it is deeper than all before
it, as in a plain chain. Too many branches fail the test.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from tremula.events.addressing import KEY_CHANGES
from tremula.events.event import Event
from tremula.events.key_changes import KEY_CHANGED
from tremula.limits.events import EFFECT_HOPS_MAX
from tremula.limits.keys import HANDLER_LOOP_WRITES_MAX, LOOP_DEPTH_MIN, LOOP_WRITES_MAX


@dataclass
class _Loop:
    """The writes that repeat a key or a handler, after one first write."""

    branches: int = 0
    deepest: int = 0
    handlers: set[str] = field(default_factory=set)
    descendants: Counter[int] = field(default_factory=Counter)  # by revision


class LoopCheck:
    """Counts the repeated writes that have led to two more."""

    def __init__(self) -> None:
        self._ancestors: dict[int, tuple[Event, ...]] = {}  # by revision, from the oldest
        self._writers: dict[int, str] = {}  # by revision
        self._loops: defaultdict[tuple[int, str], _Loop] = defaultdict(_Loop)

    def record(self, handler: str, max_hops: int, handled: Event, caused: Iterable[Event]) -> None:
        """Record the events of one attempt. Raises RuntimeError for a loop."""
        ancestors = (*self._ancestors.get(handled.revision, ()), handled)
        for event in caused:
            self._ancestors[event.revision] = ancestors
            self._writers[event.revision] = handler
            changes = [each for each in ancestors if _is_same_key(each, event)]
            what = f'on key "{event.key}" has changed it'
            self._count(handler, changes, LOOP_WRITES_MAX, what, counts_leaves=True)
            if max_hops > EFFECT_HOPS_MAX and event.topic != KEY_CHANGED:
                own = [each for each in ancestors if self._writers.get(each.revision) == handler]
                self._count(
                    handler, own, HANDLER_LOOP_WRITES_MAX, "has branched", counts_leaves=False
                )

    def _count(
        self,
        handler: str,
        lineage: list[Event],
        branches_max: int,
        what: str,
        *,
        counts_leaves: bool,
    ) -> None:
        """Count a write for the loop of its lineage, and raise if that has too many branches.

        With `counts_leaves`, the write counts as a descendant of its parent and its grandparent.
        Otherwise it counts only for the grandparent, and only if it is the parent's first child.
        `what` describes the loop in the error.
        """
        if len(lineage) < LOOP_DEPTH_MIN:
            return
        loop = self._loops[lineage[0].revision, what]
        loop.handlers.add(handler)
        grandparent, parent = lineage[-2:]
        is_first_child = parent.revision not in loop.descendants
        loop.descendants.setdefault(parent.revision, 0)
        if is_first_child and loop.branches >= branches_max:
            names = ", ".join(f'"{name}"' for name in sorted(loop.handlers))
            raise RuntimeError(
                f"hops_exceeded: a loop of {names} {what} more than {branches_max} times"
            )
        counted = [grandparent, parent]
        if not counts_leaves:
            counted = [grandparent] if is_first_child else []
        for ancestor in counted:
            loop.descendants[ancestor.revision] += 1
            if loop.descendants[ancestor.revision] != 2:
                continue
            hops = len(self._ancestors[ancestor.revision])
            if hops > loop.deepest:
                loop.deepest = hops
            else:
                loop.branches += 1


def _is_same_key(one: Event, other: Event) -> bool:
    is_change = one.topic in (*KEY_CHANGES, KEY_CHANGED)
    return one.key == other.key and is_change and other.topic in KEY_CHANGES
