"""Detect keys that two mirrored clusters wrote concurrently. This module does no I/O.

If two changes cross, at least one cluster receives the other's before its own is confirmed.
"""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from cluster.features.forwarding import plan
from tremula.events.event import KV_TTL_EXPIRED, SYSTEM_TOPICS
from tremula.runtime.api.delivery import Delivery

REMEMBERED_KEYS: Final = 10_000  # for each handler


class ConflictDetector:
    """Remembers when the target confirmed the changes that one handler sent most recently."""

    def __init__(self) -> None:
        self._confirmed_ms: OrderedDict[str, int] = OrderedDict()

    def record(self, deliveries: Iterable[Delivery], target: str, now_ms: int) -> list[str]:
        """Take the key changes that were just processed, and return the keys that conflict."""
        conflicts = []
        for each in deliveries:
            if each.triggered or each.replayed or each.topic == SYSTEM_TOPICS[KV_TTL_EXPIRED]:
                continue
            key = str(each.event.key)
            confirmed_ms = self._confirmed_ms.pop(key, 0)
            if not plan.has_passed(plan.path_of_change(each), target):
                self._confirmed_ms[key] = now_ms
            elif each.event.wall_ms <= confirmed_ms:
                conflicts.append(key)
        while len(self._confirmed_ms) > REMEMBERED_KEYS:
            self._confirmed_ms.popitem(last=False)
        return conflicts
