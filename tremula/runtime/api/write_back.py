"""Report a hook that writes the key of its own event without having read it.

The event shows the key as it once was. By now, a client may have changed or deleted it. Only a read
through the store, or an expected revision, keeps the hook from undoing that.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from tremula.effects import Effect
from tremula.events.event import KV_WRITE_COMMITTED, SYSTEM_TOPICS
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.store import Store, has_read
from tremula.values import hazards

_WRITTEN: Final = SYSTEM_TOPICS[KV_WRITE_COMMITTED]
_REVISION_POSITIONS: Final = {"put": 3, "delete": 1}  # of `expected_revision` in the arguments


def check_writes(
    deliveries: Sequence[Delivery], writes: Iterable[Effect], store: Store | None
) -> None:
    """Report a hazard if a write may undo a later change of an event's key. Hot path."""
    keys = {each.event.key for each in deliveries if each.is_change or each.topic == _WRITTEN}
    if not keys:
        return
    for write in filter(_is_unconditional, writes):
        key = str(write.arguments[0])
        if key in keys and (store is None or not has_read(store, key)):
            hazards.report(
                "blind_write",
                "the hook writes the key that has changed without reading it, which can undo a"
                " later write or delete: use store.get(change.key) instead of change.new, and"
                " write with the store",
            )
            return


def _is_unconditional(write: Effect) -> bool:
    """Return whether an effect writes one key, whatever its revision is."""
    if not write.arguments:
        return False
    position = _REVISION_POSITIONS.get(write.name)
    if position is None:
        return write.name == "increment"
    return len(write.arguments) <= position or write.arguments[position] is None
