"""Log that a port has reached a limit on connections, and report it to `cluster doctor`."""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from cluster.core.metrics.counters import RateLimitedCounters
from cluster.core.net import descriptors
from cluster.core.net.network import CONNECTIONS_MAX, Listener
from cluster.core.system.findings import Finding

REPORTED_S: Final = 15 * 60
"""How long after its last refusal a limit remains a finding."""


class Limit(NamedTuple):
    """A limit that was reached, and what the operator can do about it."""

    description: str
    remedy: str

    @classmethod
    def configured(cls, section: str, key: str, value: int) -> Limit:
        remedy = f"Raise {key} in [limits.{section}], and restart the node"
        return cls(f"{key} = {value}", remedy)

    @classmethod
    def fixed(cls, value: int, noun: str) -> Limit:
        remedy = f"This limit is fixed: find the client that holds the {noun}, for example with ss"
        return cls(f"its limit of {value} {noun}", remedy)

    @classmethod
    def of_descriptors(cls) -> Limit:
        remedy = f"Allow more file descriptors: {descriptors.WHERE_TO_RAISE}"
        return cls(f"the limit of {descriptors.limit()} open files", remedy)


class Refusals:
    """The refusals of one port. Each limit is logged at most once a minute."""

    def __init__(self, port: str, warn: Callable[[str], None], clock: Callable[[], float]) -> None:
        self._port = port
        self._warn = warn
        self._clock = clock
        self._totals: Counter[Limit] = Counter()
        self._latest: dict[Limit, tuple[float, str]] = {}  # the time, and the client's address
        self._unlogged: RateLimitedCounters[Limit] = RateLimitedCounters()

    def record(self, limit: Limit, address: str = "") -> None:
        """Count a refused client."""
        now = self._clock()
        self._totals[limit] += 1
        self._latest[limit] = now, address
        self._unlogged.record(limit)
        for due, _ in self._unlogged.due(now):
            assert due is not None, "a port has only a few limits"
            self._warn(f"{self._describe(due)}. {due.remedy}")

    def observe(self, listener: Listener, limit: Limit | None = None) -> None:
        """Record the refusals of a listener. `limit` is its own, if it can be configured."""
        own = limit or Limit.fixed(CONNECTIONS_MAX, "connections")
        listener.on_full = lambda lacks_descriptors, address: self.record(
            Limit.of_descriptors() if lacks_descriptors else own, address
        )

    def findings(self) -> Iterator[Finding]:
        for limit, (at, _) in self._latest.items():
            if self._clock() - at < REPORTED_S:
                yield Finding("connections", "warning", self._describe(limit), limit.remedy)

    def _describe(self, limit: Limit) -> str:
        address = self._latest[limit][1]
        refused = f"{self._totals[limit]} refused" + (address and f", the last from {address}")
        return f"the {self._port} reached {limit.description} ({refused})"
