"""What a client answers with: named tuples, so that their parts have names and order alike."""

from __future__ import annotations

from typing import Any, NamedTuple

from pubsub import events


class Event(events.Event):
    """One committed event, as a client gets it."""

    __slots__ = ()

    def fields(self) -> dict[str, Any]:
        """Its payload as plain values with names, as handlers get it (docs/reference/events.md)."""
        from hooks.events import publisher  # most programs never need the catalogue

        return publisher.payload(self)


class Entry(NamedTuple):
    """A key of the store; `value` is None where only keys were asked for."""

    key: str
    value: bytes | None
    create_revision: int
    mod_revision: int
    version: int
    expires_ms: int | None


class Page(NamedTuple):
    """Some keys of a range; `revision` is that of the state they were read from."""

    entries: list[Entry]
    more: bool
    revision: int


class Written(NamedTuple):
    """The events that a batch made: their revisions follow each other."""

    first_revision: int
    number: int


class Decided(NamedTuple):
    """What a transaction did; `results` has one for each item of the branch that was taken."""

    succeeded: bool
    results: list[Any]


class LogPage(NamedTuple):
    """Some events of the log; it may hold none and not be the last."""

    events: list[Event]
    next_revision: int  # to go on from
    newest_revision: int  # of the log: it ends where the two meet


class EventPage(NamedTuple):
    """Some of the events that match; it may hold none and not be the last."""

    events: list[Event]
    cursor: int | None  # ask again with it; None: that was all
    newest_revision: int  # of the log that was read


class Trace(NamedTuple):
    """The events of a correlation."""

    events: list[Event]
    more: bool  # there may be


class DelayedEvent(NamedTuple):
    """An event that waits for its time."""

    id: int
    due_ms: int
    topic: str
    key: str | None
    size_bytes: int


class DelayedPage(NamedTuple):
    """Some of the events that wait."""

    events: list[DelayedEvent]
    more: bool


class Reply(NamedTuple):
    """The first answer to a request."""

    id: int  # of the request
    payload: bytes
    content_type: str | None
    headers: dict[str, str] | None
    actor: str | None  # who answered
    wall_ms: int

    def fields(self) -> dict[str, Any]:
        """What it says as plain values with names, as `Event.fields` does."""
        from hooks.events import publisher

        text, encoding = publisher.as_text(self.payload)
        return {
            "payload": text,
            "payload_encoding": encoding,
            "content_type": self.content_type,
            "headers": self.headers or {},
            "actor": self.actor,
            "time_ms": self.wall_ms,
        }


class Topic(NamedTuple):
    """A topic that was published to."""

    name: str
    newest_revision: int


class TopicPage(NamedTuple):
    """Some topics, by name."""

    topics: list[Topic]
    more: bool


class Member(NamedTuple):
    """A node that belongs to the cluster."""

    name: str
    uid: str
    address: str
    role: str  # "voter" or "learner"


def event_from_wire(fields: list[Any]) -> Event:
    """An event in the form of the wire; fields of a newer node are left out."""
    revision, topic, key, data, *rest = fields[: len(Event._fields)]
    return Event(revision, topic, key, tuple(data), *rest)
