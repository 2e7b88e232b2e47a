"""The result types of the client. They are named tuples, so they can also be unpacked."""

from __future__ import annotations

from typing import Any, NamedTuple

from tremula.events import event as events


class Event(events.Event):
    """A committed event."""

    __slots__ = ()

    def fields(self) -> dict[str, Any]:
        """Return the payload as named values, as handlers see it (docs/reference/events.md)."""
        from tremula.events import publisher  # most programs never need the catalogue

        return publisher.payload(self)

    def content(self) -> Any:
        """Return the published or written data, decoded as by `HookContext.content`."""
        from tremula.events import publisher

        return publisher.content(self)


class Entry(NamedTuple):
    """A key with its value. `value` is None for a keys-only read."""

    key: str
    value: bytes | None
    create_revision: int
    mod_revision: int
    version: int
    expires_ms: int | None

    @property
    def lease(self) -> int | None:
        """The ID of the key's lease. It is no field, because programs unpack an entry."""
        return getattr(self, "_lease", None)


class _LeasedEntry(Entry):
    _lease: int


class Page(NamedTuple):
    """One page of a key range, read at `revision`."""

    entries: list[Entry]
    more: bool
    revision: int


class Written(NamedTuple):
    """The consecutive revisions that a batch produced."""

    first_revision: int
    number: int


class Decided(NamedTuple):
    """The result of a transaction. `results` has one item per operation of the branch taken."""

    succeeded: bool
    results: list[Any]


class LogPage(NamedTuple):
    """One page of the log. An empty page is not necessarily the last."""

    events: list[Event]
    next_revision: int  # where the next page starts
    newest_revision: int  # the end of the log


class EventPage(NamedTuple):
    """One page of a query. An empty page is not necessarily the last."""

    events: list[Event]
    cursor: int | None  # for the next page; None after the last
    newest_revision: int  # the end of the log


class Trace(NamedTuple):
    """The events of a correlation."""

    events: list[Event]
    more: bool  # whether there may be more events


class DelayedEvent(NamedTuple):
    """A pending delayed event."""

    id: int
    due_ms: int
    topic: str
    key: str | None
    size_bytes: int


class DelayedPage(NamedTuple):
    """One page of delayed events."""

    events: list[DelayedEvent]
    more: bool


class Reply(NamedTuple):
    """The reply to a request."""

    id: int  # the request ID
    payload: bytes
    content_type: str | None
    headers: dict[str, str] | None
    actor: str | None  # the sender of the reply
    wall_ms: int

    def fields(self) -> dict[str, Any]:
        """Return the reply as named values, like `Event.fields`."""
        from tremula.events import publisher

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
    """One page of topics."""

    topics: list[Topic]
    more: bool


class Member(NamedTuple):
    """A member of the cluster."""

    name: str
    uid: str
    address: str
    role: str  # "voter" or "learner"


_EVENT_FIELDS = len(Event._fields)
_new_tuple = tuple.__new__  # a third of the cost of calling the class


def entry_from_wire(row: list[Any]) -> Entry:
    """Decode a key. Only a leased key has a seventh item. Hot path."""
    if len(row) == 6:
        return Entry(*row)
    entry = _LeasedEntry(*row[:6])
    entry._lease = row[6]
    return entry


def event_from_wire(fields: list[Any]) -> Event:
    """Decode an event, ignoring any extra fields from a newer node."""
    if fields.__class__ is not list or len(fields) > _EVENT_FIELDS:
        fields = [*fields[:_EVENT_FIELDS]]  # a node's own workers get an Event, which is immutable
    fields[3] = tuple(fields[3])
    return _new_tuple(Event, fields)
