"""End a branching loop of hooks in a `FakeCluster`, by the rule of docs/adr/0083-loops.md."""

from collections import Counter
from collections.abc import Iterable

from tremula.events.addressing import KEY_CHANGES
from tremula.events.event import Event
from tremula.events.key_changes import KEY_CHANGED
from tremula.limits.keys import LOOP_DEPTH_MIN, LOOP_WRITES_MAX


class LoopCheck:
    """Counts the writes that descend from several earlier changes of their key."""

    def __init__(self) -> None:
        self._ancestors: dict[int, tuple[Event, ...]] = {}  # by revision, from the oldest
        self._writes: Counter[int] = Counter()  # by the key's first change in the chain
        self._handlers: dict[int, set[str]] = {}  # the same

    def record(self, handler: str, handled: Event, caused: Iterable[Event]) -> None:
        """Record the events of one attempt. Raises RuntimeError for a loop."""
        ancestors = (*self._ancestors.get(handled.revision, ()), handled)
        for event in caused:
            self._ancestors[event.revision] = ancestors
            changes = [each for each in ancestors if _is_same_key(each, event)]
            if not changes:
                continue
            origin = changes[0].revision
            self._handlers.setdefault(origin, set()).add(handler)
            self._writes[origin] += len(changes) >= LOOP_DEPTH_MIN
            if self._writes[origin] > LOOP_WRITES_MAX:
                names = ", ".join(f'"{name}"' for name in sorted(self._handlers[origin]))
                raise RuntimeError(
                    f'hops_exceeded: a loop of {names} on key "{event.key}" has changed it more'
                    f" than {LOOP_WRITES_MAX} times"
                )


def _is_same_key(one: Event, other: Event) -> bool:
    is_change = one.topic in (*KEY_CHANGES, KEY_CHANGED)
    return one.key == other.key and is_change and other.topic in KEY_CHANGES
