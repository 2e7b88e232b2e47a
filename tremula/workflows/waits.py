"""Record a sleep or a wait, and return what has ended it.

Each becomes an entry in the run's journal, which the cluster ends at its time, or when one of its
*sources* (an event pattern or a signal) matches. A wait also looks back at past events. For each
source, a cursor keeps the revision up to which the run has consumed them.

The cluster scans only a bounded part of the log when it registers a wait. If it responds with
"too_costly", the worker searches the event index itself, and tries again from there.
"""

from collections.abc import Sequence
from typing import Any

from tremula.errors import Rejected
from tremula.events.event import Event
from tremula.workflows.calls import JournaledCall
from tremula.workflows.entries import FAILED, WAITING, ReplayEntry
from tremula.workflows.journal import Journal
from tremula.workflows.types import Message, On, StepFailed


class SleepCall(JournaledCall):
    """A call of `run.sleep` or `run.sleep_until`."""

    def __init__(
        self,
        journal: Journal,
        name: str,
        *,
        duration_ms: int | None = None,
        until_ms: int | None = None,
    ) -> None:
        super().__init__(journal, name, "sleep")
        self._duration_ms = duration_ms
        self._until_ms = until_ms

    async def start(self) -> None:
        await self.record("workflow.wait", self.name, [], self._duration_ms, last=(self._until_ms,))

    async def result(self, entry: ReplayEntry) -> None:
        return None

    def result_without_cancellation(self, entry: ReplayEntry) -> None:
        return None


class WaitCall(JournaledCall):
    """A wait for the first of some events and signals."""

    def __init__(
        self,
        journal: Journal,
        name: str,
        sources: Sequence[On],
        timeout_ms: int | None,
        look_back: bool,
    ) -> None:
        super().__init__(journal, name, "wait")
        self.sources = sources
        self.timeout_ms = timeout_ms
        self._look_back = look_back

    def is_registered(self, entry: ReplayEntry) -> bool:
        """A deploy may have added or removed a source. A key alone may differ, since it is data."""
        recorded = {(on.kind, on.name) for on in sources_of(entry)}
        wanted = {(on.kind, on.name) for on in self.sources}
        return recorded == wanted

    async def start(self) -> None:
        entry = self.entry
        if entry is not None and entry.state == WAITING:
            await withdraw(self.journal, self.name)
            return
        afters = [self._look_back_from(on) for on in self.sources]
        searched = list(afters)
        while True:
            sources = [
                [on.kind, on.name, on.of_key, after, searched_to]
                for on, after, searched_to in zip(self.sources, afters, searched, strict=True)
            ]
            try:
                entry = await self.record("workflow.wait", self.name, sources, self.timeout_ms)
                break
            except Rejected as error:
                if error.reason != "too_costly":
                    raise
            for position, on in enumerate(self.sources):
                searched[position] = await self._search(on, searched[position])
        entry.sources = sources
        if entry.state != WAITING:
            await self.journal.reload(self.name)

    def _look_back_from(self, on: On) -> int | None:
        """Return the revision after which a source's events match, or None for new ones only."""
        after = self.journal.cursors.get(on, self.journal.since) if self._look_back else None
        entry = self.entry
        if entry is not None and entry.revision:  # that event has exceeded the worker's quota
            return max(after or 0, entry.revision - 1)
        return after

    async def _search(self, on: On, after: int | None) -> int | None:
        """Return the revision before the first match in the event index, or else the newest."""
        if on.kind != "event" or after is None:
            return after
        wanted = {"pattern": on.name}
        if on.of_key is not None:
            wanted["key"] = on.of_key
        cursor = after + 1
        while True:
            events, cursor, newest = await self.attempt.read("events.query", wanted, cursor, 1)
            if events:
                return _event(events[0]).revision - 1
            if cursor is None:
                return int(newest)

    async def result(self, entry: ReplayEntry) -> Message | None:
        if entry.state == FAILED:
            raise StepFailed(self.name, entry.error or "")
        sources = sources_of(entry)
        cursors = self.journal.cursors
        for on in sources:
            if on.kind == "event":
                cursor = cursors.pop(on, self.journal.since)  # a restart keeps the most recent
                cursors[on] = max(cursor, entry.revision or 0)
        if entry.source is None:
            return None
        if entry.event is None:
            reason = f'this worker has no grant to read what "{self.name}" has received'
            raise self.attempt.give_up(reason)
        event = _event(entry.event)
        return Message(sources[entry.source], event.topic, event.key, event)

    def result_without_cancellation(self, entry: ReplayEntry) -> Any:
        if self.timeout_ms is not None:  # a deploy has replaced the loop's timeout with ours
            return None
        return super().result_without_cancellation(entry)


def sources_of(entry: ReplayEntry) -> list[On]:
    return [On(kind, name, key) for kind, name, key, *_ in entry.sources]


async def withdraw(journal: Journal, name: str) -> None:
    """Stop a recorded wait or a pending call to a hook. A wait's signal goes to the next one."""
    await journal.attempt.send("workflow.withdraw", name)
    await journal.reload(name)


def _event(fields: Sequence[Any]) -> Event:
    return Event(*fields[: len(Event._fields)])
