"""What a client publishes: events of user topics, at once or later, and what became of them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, TypedDict, Unpack

from cluster.client import effects
from cluster.client.requesting import Requesting, Waiting, in_ms
from cluster.client.results import DelayedEvent, DelayedPage, Topic, TopicPage, Written
from cluster.errors import Malformed
from cluster.protocol import LINEARIZABLE
from hooks.effects import Effect, several
from pubsub.traceparent import validate_traceparent


class Publishing(Requesting):
    """The publishing half of a client."""

    async def publish(
        self,
        topic: str,
        payload: bytes | str,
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
        **wait: Unpack[Waiting],
    ) -> int:
        """Append an event to the log; returns its revision.

        With a `message_id` that the topic had within two minutes it is no new event, and the answer
        is the first one's revision. With an `expected_last_revision` it is refused if the topic has
        a newer event (0: if it has any).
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
        self, events: Iterable[Effect | Sequence[Any]], **wait: Unpack[Waiting]
    ) -> Written:
        """All events or none: each an effect `publish(...)`, or a row of
        docs/reference/protocol.md.

        Returns the revisions of those that are new; `publish_all` says more.
        """
        rows = _rows(events)
        first, count, *_ = await self.request("publish_batch", [rows], **wait)
        return Written(first, count)

    async def publish_all(
        self, events: Iterable[Effect | Sequence[Any]], **wait: Unpack[Waiting]
    ) -> list[int]:
        """The same; returns the revision of each, those included that were published before."""
        rows = _rows(events)
        first, _, *more = await self.request("publish_batch", [rows], **wait)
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
        payload: bytes | str,
        *,
        delay: str | None = None,
        delay_ms: int | None = None,
        at_ms: int | None = None,
        key: str | None = None,
        content_type: str | None = None,
        headers: dict[str, str] | None = None,
        message_id: str | None = None,
        schema_version: str | None = None,
        correlation_id: str | int | None = None,
        causation_id: str | int | None = None,
        traceparent: str | None = None,
        **wait: Unpack[Waiting],
    ) -> int:
        """Let an event wait for a `delay` like "10m", or until `at_ms` since 1970, on the cluster's
        clock.

        Returns the id by which it can be cancelled. It comes out once and never early, usually
        within a fifth of a second.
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
        event = (*effect.arguments, None)[:6]  # without options it is one shorter
        args = [*event, in_ms("delay", delay, delay_ms), at_ms]
        trace = trace_of(correlation_id, causation_id, traceparent)
        return int(await self.request("publish_later", args, **wait, trace=trace))

    async def cancel_delayed(self, identity: int, **wait: Unpack[Waiting]) -> bool:
        """Whether the event was still waiting: if so, it never comes out."""
        return bool(await self.request("delayed.cancel", [identity], **wait))

    async def delayed_events(
        self,
        after_id: int = 0,
        *,
        limit: int | None = None,
        level: str = LINEARIZABLE,
        **wait: Unpack[Waiting],
    ) -> DelayedPage:
        """One page of the events that wait, by id."""
        args = [after_id, limit, level]
        rows, more = await self.request("delayed.list", args, **wait)
        return DelayedPage([DelayedEvent(*row) for row in rows], more)

    async def topics(
        self,
        after: str = "",
        *,
        limit: int | None = None,
        level: str = LINEARIZABLE,
        **wait: Unpack[Waiting],
    ) -> TopicPage:
        """One page of the topics that were published to, by name."""
        args = [after, limit, level]
        rows, more = await self.request("topics.list", args, **wait)
        return TopicPage([Topic(*row) for row in rows], more)


def _rows(events: Iterable[Effect | Sequence[Any]]) -> list[list[Any]]:
    return [list(each.arguments if isinstance(each, Effect) else each) for each in several(events)]


class Meta(TypedDict, total=False):
    """What a request belongs to, and what caused it."""

    correlation_id: str | int | None
    causation_id: str | int | None
    hops: int | None  # from handler to handler, of what caused it and it
    traceparent: str | None  # of W3C trace context


def trace_of(
    correlation_id: str | int | None = None,
    causation_id: str | int | None = None,
    traceparent: str | None = None,
    hops: int | None = None,
) -> list[Any] | None:
    """What an event belongs to, as it travels; raises Malformed for what is no traceparent."""
    if traceparent is not None and (problem := validate_traceparent(traceparent)):
        raise Malformed(problem)
    trace = [correlation_id, causation_id, hops, traceparent]
    return trace if any(item is not None for item in trace) else None


def with_defaults(trace: list[Any] | None, defaults: list[Any] | None) -> list[Any] | None:
    """A trace with what it leaves open taken from another."""
    if trace is None or defaults is None:
        return trace or defaults
    return [own if own is not None else other for own, other in zip(trace, defaults, strict=True)]
