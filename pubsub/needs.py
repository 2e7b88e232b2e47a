"""Find the groups that still need an event, so that the log's cap keeps it.

These are the protected groups, except those that `Apply.stops_writers` excludes. A group needs a
matching event until it has completed it, even if an older one holds its floor. It also needs the
event of a dead letter that has no copy.
"""

from collections.abc import Iterable
from functools import cached_property
from typing import Any

from pubsub.apply import Apply
from pubsub.consumer_groups.losses import LaggingGroup
from pubsub.event_summaries import summarize
from pubsub.group_state import competing_tables
from pubsub.group_state.group_tables import load_group
from pubsub.group_state.heirs import heirs_of
from pubsub.log import Batch
from pubsub.retention_rules import ProtectedGroup
from tremula.events.topics import compiled
from tremula.runtime.api.delivery import TRIGGER_TOPIC


class _Reader:
    """A protected group. Its position is loaded when an event above its floor is examined."""

    def __init__(self, apply: Apply, found: ProtectedGroup) -> None:
        self.floor, self.name, self._pattern = found
        self.matches = compiled(found.pattern).matches
        self._connection = apply.connection
        group = load_group(apply.connection, found.group)
        assert group is not None, "it is protected"
        self._group = group

    def needs(self, revision: int, order_key: str) -> bool:
        if revision <= self.floor:
            return False
        if self._pattern != self._group.pattern:  # that of a deploy, with only a floor
            return True
        return revision in self._dispatched or self._position.still_needs(revision, order_key)

    @cached_property
    def _position(self) -> LaggingGroup:
        return LaggingGroup(self._connection, self._group.id, self.name, self._pattern)

    @cached_property
    def _dispatched(self) -> set[int]:
        return competing_tables.unfinished_revisions(self._connection, self._group.id)


class Needs:
    """The needs of all groups during one slice of retention."""

    def __init__(self, apply: Apply, protected: Iterable[ProtectedGroup]) -> None:
        self._apply = apply
        self.groups = [
            each for each in protected if apply.stops_writers(apply.connection, each.group)
        ]
        self._names = {each.group for each in self.groups}
        self._readers: list[_Reader] = []  # those that events have reached, slowest first
        self._by_topic: dict[str, list[_Reader]] = {}

    def of_batch(self, batch: Batch) -> dict[int, list[str]]:
        """Return the groups that need each of a batch's events, without the others."""
        last = batch.first_revision + batch.count - 1
        while (
            len(self._readers) < len(self.groups) and self.groups[len(self._readers)].floor < last
        ):
            self._readers.append(_Reader(self._apply, self.groups[len(self._readers)]))
            self._by_topic.clear()
        found = self._dead_letters(batch.first_revision, last)
        summaries = summarize(batch.blob) if self._readers else []
        for revision, summary in enumerate(summaries, batch.first_revision):
            if summary is None:
                continue
            topic, key, addressee, _ = summary
            readers = self._readers_of(topic) if addressee is None else self._addressees(addressee)
            if names := [each.name for each in readers if each.needs(revision, key or topic)]:
                found[revision] = names
        return found

    def _readers_of(self, topic: str) -> list[_Reader]:
        if topic not in self._by_topic:
            is_any = topic == TRIGGER_TOPIC  # its real topic is in a header
            self._by_topic[topic] = [
                each for each in self._readers if is_any or each.matches(topic)
            ]
        return self._by_topic[topic]

    def _addressees(self, group: str) -> list[_Reader]:
        names = {group, *heirs_of(self._apply.connection, group)}
        return [each for each in self._readers if each.name in names]

    def _dead_letters(self, first: int, last: int) -> dict[int, list[str]]:
        rows = self._apply.connection.executemany(
            "SELECT revision, ?1 FROM dead_letters LEFT JOIN dead_letter_events"
            " USING(group_id, revision) WHERE group_id = ?2 AND revision BETWEEN ?3 AND ?4"
            " AND event IS NULL",
            [(name, group_id, first, last) for name, group_id in self._with_dead_letters],
        )
        return {revision: [name] for revision, name in rows}

    @cached_property
    def _with_dead_letters(self) -> list[Any]:
        query = "SELECT name, id FROM consumer_groups WHERE dead_held ORDER BY id"
        return [row for row in self._apply.connection.execute(query) if row[0] in self._names]
