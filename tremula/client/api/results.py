"""The result types of the client. They are named tuples, so they can also be unpacked."""

from typing import Any, NamedTuple

from tremula.events.decoded import Event as Event


class Entry(NamedTuple):
    """A key with its value. `value` is None for a keys-only read."""

    key: str  # the whole key
    value: bytes | None  # the stored bytes
    create_revision: int  # the revision that created the key
    mod_revision: int  # the revision of its last write
    version: int  # the number of writes since it was created
    expires_ms: int | None  # the Unix time at which its TTL ends, if it has one

    @property
    def lease(self) -> int | None:
        """The ID of the key's lease. Unpacking an entry does not include it."""
        return getattr(self, "_lease", None)


class _LeasedEntry(Entry):
    _lease: int


class Page(NamedTuple):
    """One page of a key range, read at `revision`."""

    entries: list[Entry]  # the keys with their values
    more: bool  # whether another page follows
    revision: int  # the cluster's revision at the read


class Written(NamedTuple):
    """The consecutive revisions that a batch produced."""

    first_revision: int  # the revision of its first event
    number: int  # the number of its events


class Decided(NamedTuple):
    """The result of a transaction. `results` has one item per operation of the branch taken."""

    succeeded: bool  # whether all comparisons held
    results: list[Any]
    """A revision for a write, the new value for an increment, `[id, is_new]` for a job, and an
    `Entry` for a read."""


class LogPage(NamedTuple):
    """One page of the log. An empty page is not necessarily the last."""

    events: list[Event]  # the matching events, in log order
    next_revision: int  # where the next page starts
    newest_revision: int  # the end of the log


class EventPage(NamedTuple):
    """One page of a query. An empty page is not necessarily the last."""

    events: list[Event]  # the matching events
    cursor: int | None  # for the next page; None after the last
    newest_revision: int  # the end of the log


class Trace(NamedTuple):
    """The events of a correlation."""

    events: list[Event]  # the events that were found
    more: bool  # whether there may be more events


class DelayedEvent(NamedTuple):
    """A pending delayed event."""

    id: int  # the argument for `cancel_delayed`
    due_ms: int  # the Unix time at which it is published
    topic: str  # the topic that it is published to
    key: str | None  # the event's key
    size_bytes: int  # its stored size


class _TimerFields(NamedTuple):
    id: int  # the argument for `cancel_delayed`
    key: str | None  # the key of its event
    name: str  # unique for the handler and the key
    topic: str  # the topic of its event
    due_ms: int  # the Unix time at which it fires
    revision: int | None  # of its event, if it has fired and is not handled yet


class Timer(_TimerFields):
    """A timer of a hook."""

    state: str | None = None
    """`pending`, `fired` or `suspended`, or if it cannot run, `dead_letter`, `no_function` or
    `missed`. It is not an item of the tuple."""


class TimerPage(NamedTuple):
    """One page of timers."""

    timers: list[Timer]  # in ID order
    more: bool  # whether another page follows


class DelayedPage(NamedTuple):
    """One page of delayed events."""

    events: list[DelayedEvent]  # the pending events
    more: bool  # whether another page follows


class Reply(NamedTuple):
    """The reply to a request."""

    id: int  # the request ID
    payload: bytes  # the data as it was sent
    content_type: str | None  # the media type of the payload
    headers: dict[str, str] | None  # the sender's headers
    actor: str | None  # the sender of the reply
    wall_ms: int  # the Unix time of the reply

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

    name: str  # the topic, such as "orders.created"
    newest_revision: int  # the revision of its newest event


class TopicPage(NamedTuple):
    """One page of topics."""

    topics: list[Topic]  # the topics of this page
    more: bool  # whether another page follows


class Member(NamedTuple):
    """A member of the cluster."""

    name: str  # the node's name
    uid: str  # the identity of its data directory
    address: str  # its peer address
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
