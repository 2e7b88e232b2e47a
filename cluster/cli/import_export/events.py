"""Read the events to republish from a file that holds CloudEvents in JSON format.

Only user events are published. System events describe the source cluster's history, so they are
counted and skipped. Events are published in order, one atomic batch at a time. Each message id is
derived from the CloudEvent's id, source and content, so events that an interrupted import already
sent are deduplicated if it resumes within MESSAGE_ID_WINDOW_MS.
"""

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import groupby
from typing import Any, Final, NamedTuple

import msgpack

from cluster.cli.import_export.documents import Document, documents
from cluster.cli.import_export.lines import BadRecord
from tremula.events.cloudevents import InvalidCloudEvent, from_structured, to_publication
from tremula.events.topics import is_reserved

Trace = tuple[str | None, str | None, str | None]  # correlation, causation, traceparent
NO_TRACE: Final[Trace] = (None, None, None)


class EventRecord(NamedTuple):
    """One event of the file."""

    identity: bytes
    item: list[Any] | None  # the item of a publish batch; None for a system event
    trace: Trace = NO_TRACE

    @property
    def size_bytes(self) -> int:
        return len(self.identity)


def read_events(chunks: Iterator[str]) -> Iterator[EventRecord]:
    """Parse the CloudEvents in the input. Raise BadRecord on reaching an invalid one."""
    return map(_record, documents(chunks))


def group_by_trace(records: Iterable[EventRecord]) -> Iterator[tuple[Trace, list[list[Any]]]]:
    """Group consecutive user events that share a trace, one group per request."""
    user_records = (record for record in records if record.item is not None)
    for trace, group in groupby(user_records, lambda record: record.trace):
        yield trace, [record.item for record in group if record.item is not None]


def _record(document: Document) -> EventRecord:
    line, text, value = document
    try:
        event = from_structured(value)
        topic = str(event.attributes["type"])
        if is_reserved(topic):
            return EventRecord(text.encode(), None)
        found = to_publication(event)
    except InvalidCloudEvent as error:
        raise BadRecord(line, f"is not a publishable CloudEvent: {error}") from None
    item = [found.topic, found.key, found.payload, found.content_type, found.headers]
    options = {"message_id": _message_id(found.message_id, item)}
    if found.schema_version is not None:
        options["schema_version"] = found.schema_version
    trace = found.correlation_id, found.causation_id, found.traceparent
    return EventRecord(text.encode(), [*item, options], trace)


def _message_id(identity: str, item: list[Any]) -> str:
    """Hash the id with the content, so that different events with one id are both published."""
    return blake2b(msgpack.packb([identity, *item]), digest_size=32).hexdigest()
