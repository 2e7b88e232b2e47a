"""Client methods that publish user events, now or later."""

from collections.abc import Iterable, Sequence
from typing import Any, TypedDict, Unpack

from tremula.client.api import effects
from tremula.client.api.requesting import Requesting, TimeoutOptions, delay_in_ms, raises_malformed
from tremula.client.api.results import DelayedEvent, DelayedPage, Topic, TopicPage, Written
from tremula.effects import Effect, as_list, checked_list
from tremula.errors import Malformed
from tremula.protocol import LINEARIZABLE
from tremula.values.traceparent import validate_traceparent
from tremula.values.units import Duration


class Publishing(Requesting):
    """The client's methods for publishing."""

    async def publish(
        self,
        topic: str,
        payload: object,
        *,
        key: str | None = None,
        content_type: str | None = None,
        headers: dict[str, str] | None = None,
        message_id: str | None = None,
        expected_last_revision: int | None = None,
        schema_version: str | None = None,
        correlation_id: str | int | None = None,
        causation_id: str | int | None = None,
        traceparent: str | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> int:
        """Publish an event and return its revision.

        A payload of bytes is stored unchanged, a string as UTF-8, and any other as JSON.

        If the topic had the same `message_id` within two minutes, no event is added, and the first
        revision is returned. With `expected_last_revision`, the request is rejected if the topic
        has a newer event; 0 requires that it has no event yet.
        """
        effect = effects.publish(
            topic,
            payload,
            key=key,
            content_type=content_type,
            headers=headers,
            message_id=message_id,
            expected_last_revision=expected_last_revision,
            schema_version=schema_version,
        )
        trace = trace_of(correlation_id, causation_id, traceparent)
        return int(await self.request(*effect, **wait, trace=trace))

    async def publish_batch(
        self, events: Iterable[Effect | Sequence[Any]], **wait: Unpack[TimeoutOptions]
    ) -> Written:
        """Publish events atomically. Each is a `publish(...)` effect or a protocol row.

        The result covers only the new events; `publish_all` covers duplicates too.
        """
        rows = _rows(events)
        first, count, *_ = await self.request("publish_batch", [rows], **wait)
        return Written(first, count)

    async def publish_all(
        self, events: Iterable[Effect | Sequence[Any]], **wait: Unpack[TimeoutOptions]
    ) -> list[int]:
        """Publish events atomically, and return the revision of each, including duplicates."""
        rows = _rows(events)
        first, _, *more = await self.request("publish_batch", [rows], **wait)
        # The optional third item has [position, original revision] for each duplicate. The other
        # events have consecutive revisions.
        before = dict(more[0]) if more else {}
        revisions: list[int] = []
        for position in range(len(rows)):
            revision = before.get(position)
            if revision is None:
                revision, first = first, first + 1
            revisions.append(revision)
        return revisions

    async def publish_later(
        self,
        topic: str,
        payload: object,
        *,
        delay: Duration | None = None,
        at_ms: int | None = None,
        key: str | None = None,
        content_type: str | None = None,
        headers: dict[str, str] | None = None,
        message_id: str | None = None,
        schema_version: str | None = None,
        correlation_id: str | int | None = None,
        causation_id: str | int | None = None,
        traceparent: str | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> int:
        """Publish an event after `delay`, such as "10m", or at `at_ms` on the cluster's clock.

        Return an ID for `cancel_delayed`. The event is published once and never early, usually
        within 200 ms of its time.
        """
        effect = effects.publish(
            topic,
            payload,
            key=key,
            content_type=content_type,
            headers=headers,
            message_id=message_id,
            schema_version=schema_version,
        )
        event = (*effect.arguments, None)[:6]  # the options are omitted if empty
        args = [*event, delay_in_ms("delay", delay), at_ms]
        trace = trace_of(correlation_id, causation_id, traceparent)
        return int(await self.request("publish_later", args, **wait, trace=trace))

    async def cancel_delayed(self, identity: int, **wait: Unpack[TimeoutOptions]) -> bool:
        """Cancel a delayed event. Return whether it was still pending."""
        return bool(await self.request("delayed.cancel", [identity], **wait))

    async def delayed_events(
        self,
        after_id: int = 0,
        *,
        limit: int | None = None,
        level: str = LINEARIZABLE,
        **wait: Unpack[TimeoutOptions],
    ) -> DelayedPage:
        """Return one page of pending delayed events in ID order."""
        args = [after_id, limit, level]
        rows, more = await self.request("delayed.list", args, **wait)
        return DelayedPage([DelayedEvent(*row) for row in rows], more)

    async def topics(
        self,
        after: str = "",
        *,
        limit: int | None = None,
        level: str = LINEARIZABLE,
        **wait: Unpack[TimeoutOptions],
    ) -> TopicPage:
        """Return one page of topics in name order."""
        args = [after, limit, level]
        rows, more = await self.request("topics.list", args, **wait)
        return TopicPage([Topic(*row) for row in rows], more)


@raises_malformed
def _rows(events: Iterable[Effect | Sequence[Any]]) -> list[list[Any]]:
    expected = "a list of publish(...) effects"
    return [
        list(each.arguments) if isinstance(each, Effect) else checked_list(each, expected)
        for each in checked_list(as_list(events), expected)
    ]


class Meta(TypedDict, total=False):
    """Trace metadata of a request."""

    correlation_id: str | int | None  # the same for all events of one chain
    causation_id: str | int | None  # the id or revision of the cause
    hops: int | None  # length of the handler chain that led to it
    traceparent: str | None  # W3C trace context


def trace_of(
    correlation_id: str | int | None = None,
    causation_id: str | int | None = None,
    traceparent: str | None = None,
    hops: int | None = None,
) -> list[Any] | None:
    """Encode trace metadata for the wire. Raises Malformed for an invalid traceparent."""
    if traceparent is not None and (problem := validate_traceparent(traceparent)):
        raise Malformed(problem)
    trace = [correlation_id, causation_id, hops, traceparent]
    return trace if any(item is not None for item in trace) else None


def with_defaults(trace: list[Any] | None, defaults: list[Any] | None) -> list[Any] | None:
    """Fill the unset fields of a trace from `defaults`."""
    if trace is None or defaults is None:
        return trace or defaults
    return [own if own is not None else other for own, other in zip(trace, defaults, strict=True)]
