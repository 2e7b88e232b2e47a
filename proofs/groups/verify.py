"""The final checks on the nodes' logs and the consumers' records.

This module does no I/O. It processes a million events and records, so it keeps only a few bytes for
each.
"""

from array import array
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from proofs.groups.consumer import HandledEvent
from proofs.groups.lines import TOPIC, Chain
from proofs.reporting.outcome import Check
from tremula.events.event import ElectionData, Event, PublishedData

EXAMPLES_MAX: Final = 3  # examples in the message of a failed check
ABSENT: Final = 0  # no key number, or no pid


@dataclass(slots=True, kw_only=True)
class Log:
    """The whole event log of one node."""

    chains: dict[str, Chain] = field(default_factory=dict)
    # For each revision, the number of the event's key (from 1), or 0 for other events.
    keys: array[int] = field(default_factory=lambda: array("l", [ABSENT]))
    numbers: dict[str, int] = field(default_factory=dict)
    events: int = 0
    gaps: int = 0  # revisions that do not follow their predecessor
    elected: list[int] = field(default_factory=list)  # the term of each election

    @property
    def last_revision(self) -> int:
        return len(self.keys) - 1

    def add(self, event: Event) -> None:
        """Add the next event of the log. Hot path."""
        self.gaps += event.revision != len(self.keys)
        if event.topic != TOPIC or event.key is None:
            self.keys.append(ABSENT)
            if event.topic == "hooks.cluster.leader_elected":
                self.elected.append(event.data[ElectionData.TERM])
            return
        key = event.key
        self.keys.append(self.numbers.setdefault(key, len(self.numbers) + 1))
        self.chains[key] = self.chains.get(key, Chain()).extended(event.data[PublishedData.PAYLOAD])
        self.events += 1


def check_log(node: str, log: Log, expected: Mapping[str, Chain]) -> Check:
    """Check that the log has exactly one event per line, in order per key."""
    wrong = [
        key
        for key in expected.keys() | log.chains.keys()
        if expected.get(key) != log.chains.get(key)
    ]
    terms_twice = len(log.elected) - len(set(log.elected))
    detail = (
        f"{log.events:,} events of {len(log.chains):,} keys, {len(log.elected)} elections,"
        f" no gap in {log.last_revision:,} revisions"
    )
    if wrong:
        key = min(wrong)
        there = log.chains.get(key, Chain()).length
        wanted = expected.get(key, Chain()).length
        detail = f"{len(wrong)} keys differ; {key}: {there} events, {wanted} published"
    elif log.gaps or terms_twice:
        detail = f"{log.gaps} gaps in the revisions, {terms_twice} terms elected twice"
    passed = not (wrong or log.gaps or terms_twice)
    return Check(f"log of {node}: each event once, in order", passed, detail)


class GroupHistory:
    """Accumulates a group's records, which must be added in time order."""

    def __init__(self, log: Log, *, by_partition: bool) -> None:
        """With `by_partition`, a token covers all events of its partition."""
        self.count = 0
        self.first_timestamp = self.last_timestamp = 0
        self.unexpected: list[int] = []  # revisions that are not the group's events
        self.early: list[int] = []  # first handled after a later event of their key
        self.stale: Counter[int] = Counter()  # by pid: handled under a superseded token
        self.repeats: Counter[int] = Counter()  # by the pid that caused them
        self.attempts_max = 0
        self._log = log
        self._by_partition = by_partition
        self._handled_by = array("l", [ABSENT]) * len(log.keys)
        self._handled_under = array("l", [0]) * len(log.keys)
        self._newest_of_key = array("l", [0]) * (len(log.numbers) + 1)
        self._tokens: dict[int, int] = {}

    def add(self, record: HandledEvent) -> None:
        """Add the next record. Hot path."""
        if not self.count:
            self.first_timestamp = record.timestamp
        self.count += 1
        self.last_timestamp = record.timestamp
        revision = record.revision
        number = self._log.keys[revision] if revision <= self._log.last_revision else ABSENT
        if number == ABSENT or self._log.numbers.get(record.key) != number:
            self.unexpected.append(revision)
            return
        if record.attempt > self.attempts_max:
            self.attempts_max = record.attempt
        is_stale = self._is_stale(record)
        before = self._handled_by[revision]
        self._handled_by[revision] = record.pid
        self._handled_under[revision] = record.token
        if before != ABSENT:
            # Either the previous owner did not ack it, or this process lost it without noticing.
            self.repeats[record.pid if is_stale else before] += 1
        elif revision < self._newest_of_key[number]:
            self.early.append(revision)
        else:
            self._newest_of_key[number] = revision

    def _is_stale(self, record: HandledEvent) -> bool:
        """Return whether another member has started under a newer token."""
        newest = self._handled_under[record.revision]
        if self._by_partition:
            newest = self._tokens.get(record.partition, 0)
            self._tokens[record.partition] = max(newest, record.token)
        is_stale = record.token < newest
        self.stale[record.pid] += is_stale
        return is_stale

    @property
    def missing(self) -> list[int]:
        """The revisions that were never handled."""
        return [
            revision
            for revision, number in enumerate(self._log.keys)
            if number != ABSENT and self._handled_by[revision] == ABSENT
        ]

    @property
    def seconds(self) -> float:
        """The time from the first record to the last."""
        return (self.last_timestamp - self.first_timestamp) / 1e9


def build_history(log: Log, records: Iterable[HandledEvent], by_partition: bool) -> GroupHistory:
    """Accumulate all records."""
    found = GroupHistory(log, by_partition=by_partition)
    for record in records:
        found.add(record)
    return found


def check_all_handled(group: str, found: GroupHistory, log: Log) -> Check:
    """Check that every event was handled at least once."""
    detail = f"{log.events:,} events, {found.count:,} handlings"
    missing = found.missing
    if missing or found.unexpected:
        detail = (
            f"{len(missing):,} never handled: {missing[:EXAMPLES_MAX]};"
            f" {len(found.unexpected):,} not the group's: {found.unexpected[:EXAMPLES_MAX]}"
        )
    return Check(f"{group}: each event at least once", not (missing or found.unexpected), detail)


def check_repeats(
    group: str, found: GroupHistory, excused: Mapping[int, str], each_max: int
) -> Check:
    """Check that every repeat is due to a killed or suspended process, within its in-flight limit.

    Either that process handled the event before its ack was committed, or it handled the event
    again just after it was resumed.
    """
    unexplained = {pid: n for pid, n in found.repeats.items() if pid not in excused}
    above = {excused[pid]: n for pid, n in found.repeats.items() if n > each_max and pid in excused}
    parts = [f"{excused[pid]} {found.repeats[pid]:,}" for pid in excused]
    detail = (
        f"{found.repeats.total():,} again ({', '.join(parts)}), each at most {each_max:,};"
        f" of others 0"
    )
    if unexplained:
        detail = (
            f"{sum(unexplained.values()):,} of processes that nothing was done to: {unexplained}"
        )
    elif above:
        detail = f"more than {each_max:,}: {above}"
    return Check(f"{group}: repeats are explained", not (unexplained or above), detail)


def check_order(group: str, found: GroupHistory, log: Log) -> Check:
    """Check that the events of each key are first handled in order."""
    detail = f"{len(log.numbers):,} keys"
    if found.early:
        detail = f"{len(found.early):,} too late, like revision {found.early[0]}"
    return Check(f"{group}: in order per key", not found.early, detail)


def check_fencing(group: str, found: GroupHistory, stopped: Collection[int]) -> Check:
    """Check that no member uses an old token once another has started under a newer one.

    A token covers a partition, or one event in a competing group. The only exception is the event
    that a suspended process was handling when it was stopped.
    """
    wrong = {pid: n for pid, n in found.stale.items() if n > (pid in stopped)}
    detail = f"{found.stale.total()} under an older token, by a member amid its stop"
    if wrong:
        detail = f"handled under an older token: {wrong} (by process)"
    return Check(f"{group}: one member at a time", not wrong, detail)
