"""Limit the keys that use up their attempts while all of them fail (README.md, "Outages")."""

from collections.abc import Mapping
from itertools import takewhile
from typing import Final
from zlib import crc32

from hooks.configuration.definition import HandlerDefinition
from hooks.execution.events.partition import KeyQueue
from hooks.execution.scheduling.retry import may_block

PROBE_INTERVAL_MS: Final = 250


class Outage:
    """Detects that nothing succeeds, and chooses the keys that may still run."""

    def __init__(self, keys_max: int) -> None:
        self.failures = 0  # of first attempts, since the last success
        self.unstored = 0  # outcomes that the cluster could not store, since the last commit
        self.retrying: set[KeyQueue] = set()  # the keys that keep running in an outage
        self.probe_ms = 0  # when the next probe is due
        self._keys_max = keys_max
        self._probe: KeyQueue | None = None
        self._probed_at = 0  # the revision of the last probe

    @property
    def is_on(self) -> bool:
        return self.failures >= self._keys_max or self.unstored >= self._keys_max

    def record_failure(self, key: KeyQueue) -> None:
        """Note that a key's first event has failed for the first time, and will be retried."""
        self.failures += 1
        self._admit(key)

    def may_start(self, key: KeyQueue, definition: HandlerDefinition) -> bool:
        """Return whether a key may have its turn. A call always may, because its caller waits."""
        if key is self._probe:
            self._probe = None
            return True
        first = key.events[0]
        if not self.is_on or first.is_call:
            return True
        # Its attempts are unlimited, and only the first tells a healthy key from a failing one.
        is_untried = first.attempt == 1 and may_block(first, definition)
        return (is_untried and self.unstored < self._keys_max) or self._admit(key)

    def is_probe(self, key: KeyQueue) -> bool:
        """Return whether a running key would have to wait for its retry."""
        return self.is_on and key not in self.retrying

    def released(self, waiting: Mapping[KeyQueue, None]) -> list[KeyQueue]:
        """Return the waiting keys that may continue."""
        if not self.is_on:
            # Events that were published together tend to be alike, so start near the last probe.
            return sorted(waiting, key=lambda key: abs(key.events[0].revision - self._probed_at))
        return [*takewhile(self._admit, waiting)]

    def choose_probe(self, waiting: Mapping[KeyQueue, None], now_ms: int) -> KeyQueue | None:
        """Return the next probe if it is due: in turn the newest key, and any other."""
        if not waiting or now_ms < self.probe_ms:
            return None
        self.probe_ms = now_ms + PROBE_INTERVAL_MS
        position = -1 if now_ms // PROBE_INTERVAL_MS % 2 else crc32(b"%d" % now_ms) % len(waiting)
        self._probe = [*waiting][position]
        self._probed_at = self._probe.events[0].revision
        return self._probe

    def _admit(self, key: KeyQueue) -> bool:
        if max(len(self.retrying), self.unstored) < self._keys_max:
            self.retrying.add(key)
        return key in self.retrying
