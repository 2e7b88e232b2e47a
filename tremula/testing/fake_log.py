"""What all parts of a `FakeCluster` share: its clock, its events, and their chains of causes.

The clock is `elapsed_ms`, which moves only when the test advances it. Each write has a
`WriteCause`, which names the event that caused it, its *source* (the hook or job that wrote), and
its *hops* (how many hooks have triggered each other up to it). As on a node, too many hops are
refused, unless a hook has raised its `max_hops`.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from tremula.client.api.results import Event
from tremula.errors import Rejected
from tremula.limits.events import EFFECT_HOPS_MAX, NEW_CHAIN_DELAY_MS_MIN, READ_ROWS_MAX

NOT_SUPPORTED: Final = "not_supported"
HOPS_EXCEEDED: Final = "hops_exceeded"


def unsupported(what: str) -> Rejected:
    """Return the error for what only a real node does."""
    advice = "test this with LocalCluster (the fixture local_cluster)"
    return Rejected(NOT_SUPPORTED, f"FakeCluster does not support {what}: {advice}")


def first_page(rows: list[Any], limit: int | None) -> tuple[list[Any], bool]:
    """Return the rows that a node would, and whether more follow."""
    size = min(limit or READ_ROWS_MAX, READ_ROWS_MAX)
    return rows[:size], len(rows) > size


class WriteCause(NamedTuple):
    """The cause of a write, in the order of a request's fields."""

    correlation_id: int | str | None = None
    causation_id: int | str | None = None
    hops: int | None = None
    traceparent: str | None = None
    namespace: object = None
    source: str | None = None

    def after(self, delay_ms: int) -> WriteCause:
        """A long delay starts a new chain."""
        return self if delay_ms < NEW_CHAIN_DELAY_MS_MIN else self._replace(hops=0)


NO_TRACE: Final = WriteCause()


class FakeLog:
    """Everything becomes due by `elapsed_ms`, so the speed of a test makes no difference."""

    def __init__(self) -> None:
        self.elapsed_ms = 0  # the time that was skipped
        self.revision = 0
        self.events: list[Event] = []
        self.trace = NO_TRACE  # of the current request
        self.traces: dict[int, WriteCause] = {}  # by revision
        self.raised_hop_limits: dict[str | None, int] = {}  # by source
        self.due_by_wall_ms: dict[int, int] = {}  # the results of `delay_until`, as elapsed times
        self._tables: list[dict[Any, Any]] = []

    def wall_ms(self) -> int:
        return int(time.time() * 1000) + self.elapsed_ms

    def delay_until(self, at_ms: int) -> int:
        """Keep absolute times in order, although real time passes between two requests."""
        delay_ms = at_ms - self.wall_ms()
        if delay_ms <= 0:
            return 0
        earlier = (due for wall, due in self.due_by_wall_ms.items() if wall <= at_ms)
        due_ms = self.due_by_wall_ms[at_ms] = max([self.elapsed_ms + delay_ms, *earlier])
        return due_ms - self.elapsed_ms

    def new_table(self) -> dict[Any, Any]:
        """Return a dictionary that `transaction` rolls back. Its values must be immutable."""
        self._tables.append({})
        return self._tables[-1]

    @contextmanager
    def transaction(self) -> Iterator[None]:
        copies = [dict(table) for table in self._tables]
        revision = self.revision
        event_count = len(self.events)
        try:
            yield
        except Exception:
            for table, copy in zip(self._tables, copies, strict=True):
                table.clear()
                table.update(copy)
            self.revision = revision
            del self.events[event_count:]
            raise

    def append(
        self, topic: str, key: str | None, data: tuple[Any, ...], trace: WriteCause | None = None
    ) -> int:
        """Add an event, by default with the trace of the current request."""
        trace = trace or self.trace
        self.events.append(self.make_event(self.next_revision(trace), topic, key, data, trace))
        return self.revision

    def next_revision(self, trace: WriteCause) -> int:
        self.revision += 1
        self.traces[self.revision] = trace
        return self.revision

    def make_event(
        self, revision: int, topic: str, key: str | None, data: tuple[Any, ...], trace: WriteCause
    ) -> Event:
        return Event(
            revision, topic, key, data, actor=None, correlation_id=trace.correlation_id,
            causation_id=trace.causation_id, hops=trace.hops or 0, traceparent=trace.traceparent,
            wall_ms=self.wall_ms(), log_index=revision, ordinal=0,
            size_bytes=sum(len(each) for each in data if isinstance(each, bytes)),
        )  # fmt: skip

    def check_hops(self, trace: WriteCause) -> None:
        """Reject a write whose chain is too long for its source (docs/adr/0083-loops.md)."""
        limit = self.raised_hop_limits.get(trace.source, EFFECT_HOPS_MAX)
        if (trace.hops or 0) <= limit:
            return
        if trace.source in self.raised_hop_limits or not self._follows_raised_limit(trace):
            raise Rejected(HOPS_EXCEEDED, f"a chain of more than {limit} effects")

    def _follows_raised_limit(self, trace: WriteCause) -> bool:
        """Return whether a hook with a raised limit is among the last causes of a write.

        The hooks that react to its long chain get the default number of hops from there.
        """
        hops_min = (trace.hops or 0) - EFFECT_HOPS_MAX
        revision = self.revision + 1
        while isinstance(trace.causation_id, int) and trace.causation_id < revision:
            revision = trace.causation_id
            trace = self.traces.get(revision, NO_TRACE)
            if (trace.hops or 0) < hops_min:
                return False
            if trace.source in self.raised_hop_limits:
                return True
        return False
