"""Report a hook that writes the key of its own event without having read it.

The event shows the key as it once was. By now, a client may have changed or deleted it. Only a read
through the store, or a condition on the key, keeps the hook from undoing that.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from tremula.effects import Effect
from tremula.events.event import KV_WRITE_COMMITTED, SYSTEM_TOPICS
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.store import Store, has_read
from tremula.values import hazards

_WRITTEN: Final = SYSTEM_TOPICS[KV_WRITE_COMMITTED]


def check_writes(
    deliveries: Sequence[Delivery], writes: Iterable[Effect], store: Store | None
) -> None:
    """Report a hazard if a write may undo a later change of an event's key. Hot path."""
    keys = {each.event.key for each in deliveries if each.is_change or each.topic == _WRITTEN}
    if not keys or deliveries[0].is_proposed:  # a veto rule's `put` replaces the proposed write
        return
    for key in _unconditional_keys((each.name, *each.arguments) for each in writes):
        if key in keys and (store is None or not has_read(store, key)):
            hazards.report(
                "blind_write",
                "the hook writes the key that has changed without reading it, which can undo a"
                " later write or delete: use store.get(change.key) instead of change.new, and"
                " write with the store",
            )
            return


def _unconditional_keys(operations: Iterable[Any]) -> Iterator[str]:
    """Yield the keys that `[name, *arguments]` items write, whatever their state is."""
    for operation in operations:
        match operation:
            case ["put", _, _, _, int(), *_] | ["delete", _, int(), *_]:
                pass  # it has an expected revision
            case ["put" | "delete" | "increment", str(key), *_]:
                yield key
            case ["batch", [*items]]:
                yield from _unconditional_keys(items)
            case ["txn", [*compares], *branches]:
                compared = [each[0] for each in compares if each]
                for branch in filter(None, branches):
                    yield from (key for key in _unconditional_keys(branch) if key not in compared)
