"""Request and reply.

    reply = await client.emit_and_wait("prices.get", "apples", timeout="2s")
    if reply is not None:
        print(reply.payload)

    async with client.requests("prices.*") as requests:
        async for request in requests:
            await client.respond(request, "1.20")

Only the first reply is accepted. It reaches the requester from any node, even across a leader
change or a node failure.
"""

from __future__ import annotations

from typing import Any, Final, Unpack

from tremula.client.api import effects
from tremula.client.api.events.publishing import trace_of, with_defaults
from tremula.client.api.requesting import Requesting, TimeoutOptions, in_ms, wait_for
from tremula.client.api.results import Event, Reply
from tremula.client.connection.connector import log
from tremula.errors import Malformed, partly_applied_if
from tremula.limits.events import REPLY_MS_MAX
from tremula.runtime.tasks import tracing
from tremula.values.traceparent import normalized
from tremula.values.units import Duration

REPLY_MARGIN_MS: Final = 10_000
"""How long after the deadline a requester keeps polling, since the cluster may have no leader.

Replies are kept for longer, so one that is missing by then was never accepted.
"""


class RequestOptions(TimeoutOptions, total=False):
    """Options of a request, as for `publish`, in addition to `TimeoutOptions`."""

    key: str | None  # the event's key
    content_type: str | None  # the media type of the payload
    headers: dict[str, str] | None  # metadata for the receiver
    message_id: str | None  # an id with which the cluster detects a repeated request
    schema_version: str | None  # the version of the payload's format
    correlation_id: str | int | None  # the same for all events of one chain
    causation_id: str | int | None  # the id or revision of the cause
    traceparent: str | None  # the W3C trace context


class RequestReply(Requesting):
    """The client's methods for request and reply."""

    _trace: list[Any] | None  # the defaults of a view

    async def emit(
        self,
        topic: str,
        payload: object,
        *,
        reply_within: Duration | None = None,
        reply_within_ms: int | None = None,
        **how: Unpack[RequestOptions],
    ) -> int:
        """Publish a request, and return its ID (the event's revision) for `reply`.

        It accepts a reply for `reply_within`, such as "1h", or by default for a minute.
        """
        if unknown := how.keys() - RequestOptions.__optional_keys__:
            log.warning("a request has no option %s; it is ignored", ", ".join(sorted(unknown)))
        effect = effects.emit(
            topic,
            payload,
            reply_within=reply_within,
            reply_within_ms=reply_within_ms,
            key=how.get("key"),
            content_type=how.get("content_type"),
            headers=how.get("headers"),
            message_id=how.get("message_id"),
            schema_version=how.get("schema_version"),
        )
        trace = trace_of(how.get("correlation_id"), how.get("causation_id"), how.get("traceparent"))
        timeout, timeout_ms = how.get("timeout"), how.get("timeout_ms")
        return int(await self.request(*effect, timeout=timeout, timeout_ms=timeout_ms, trace=trace))

    async def reply(
        self, identity: int, *, keep: bool = False, **wait: Unpack[TimeoutOptions]
    ) -> Reply | None:
        """Wait for the reply to one of this caller's requests.

        A reply can be read once, or with `keep` for another 15 seconds. Return None if the request
        expired without a reply. Raises Timeout if one may still arrive.
        """
        found = await wait_for(
            self, "reply.wait", [identity], lambda answer: answer is not None, wait
        )
        if not found:
            return None
        # If this message is lost, the reply expires.
        self.driver.send_oneway("reply.forget", [identity, True] if keep else [identity])
        return Reply(identity, *found)

    async def emit_and_wait(
        self, topic: str, payload: object, **how: Unpack[RequestOptions]
    ) -> Reply | None:
        """Publish a request, and wait `timeout` from its commit for the first reply.

        None means that no reply was accepted in time. Repeating the call with the same `message_id`
        within 15 seconds returns the same reply.
        """
        given = in_ms("timeout", how.pop("timeout", None), how.pop("timeout_ms", None))
        timeout_ms = int(self.dispatcher.options.timeout_ms if given is None else given)
        if not 1 <= timeout_ms <= REPLY_MS_MAX:
            raise Malformed(f"timeout: a reply takes from 1 ms to 7 days, not {timeout_ms} ms")
        how["timeout_ms"] = timeout_ms
        until = self.dispatcher.now() + (timeout_ms + REPLY_MARGIN_MS) / 1000
        identity = await self.emit(topic, payload, reply_within_ms=timeout_ms, **how)
        left_ms = int((until - self.dispatcher.now()) * 1000)
        is_repeatable = how.get("message_id") is not None
        with partly_applied_if(True, done=[identity]):
            return await self.reply(identity, keep=is_repeatable, timeout_ms=left_ms)

    async def respond(
        self,
        request: int | Event,
        payload: object,
        *,
        content_type: str | None = None,
        headers: dict[str, str] | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> bool:
        """Reply to a request, given as an event or ID. Return False if it has a reply or
        expired."""
        effect = effects.respond(request, payload, content_type=content_type, headers=headers)
        traceparent = tracing.current() or normalized(getattr(request, "traceparent", None))
        trace = with_defaults(self._trace, trace_of(traceparent=traceparent))
        return bool(await self.request(*effect, trace=trace, **wait))
