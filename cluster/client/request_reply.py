"""Request and reply: an event that somebody answers.

    reply = await client.emit_and_wait("prices.get", "apples", timeout="2s")
    if reply is not None:
        print(reply.payload)

    async with client.requests("prices.*") as requests:
        async for request in requests:
            await client.respond(request, "1.20")

The first reply counts. Whoever waits is told wherever it was given, and over a change of the leader
or the end of the node that it asked.
"""

from __future__ import annotations

from typing import Final, Unpack

import trio

from cluster.client import effects
from cluster.client.publishing import trace_of
from cluster.client.requesting import Requesting, Waiting, in_ms, wait_for
from cluster.client.results import Event, Reply
from cluster.errors import Malformed
from pubsub.limits import REPLY_MS_MAX

LATE_MS: Final = 10_000
"""So much longer than its time a waiter asks how it ended: the cluster may be without a leader. The
cluster keeps a reply for longer, so one that is not there then was never accepted."""


class Asked(Waiting, total=False):
    """What a request may have beside its topic and payload, as `publish` takes it."""

    key: str | None
    content_type: str | None
    headers: dict[str, str] | None
    message_id: str | None
    schema_version: str | None
    correlation_id: str | int | None
    causation_id: str | int | None
    traceparent: str | None


class Asking(Requesting):
    """The part of a client that asks and answers."""

    async def emit(
        self,
        topic: str,
        payload: bytes | str,
        *,
        reply_within: str | None = None,
        reply_within_ms: int | None = None,
        **how: Unpack[Asked],
    ) -> int:
        """Publish an event that may be answered for a time like "1h", or a minute. Returns its id,
        the revision of the event, for `reply`."""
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
        self, identity: int, *, keep: bool = False, **wait: Unpack[Waiting]
    ) -> Reply | None:
        """Wait for the first reply to a request that this client's holder made, and fetch it: it is
        there once, or for fifteen seconds more if you `keep` it. None: nobody answered in time.
        Raises Timeout while somebody still may."""
        found = await wait_for(
            self, "reply.wait", [identity], lambda answer: answer is not None, wait
        )
        if not found:
            return None
        if (link := self.dispatcher.link) is not None:
            # if that is lost, time ends it
            link.tell_now("reply.forget", [identity, True] if keep else [identity])
        return Reply(identity, *found)

    async def emit_and_wait(
        self, topic: str, payload: bytes | str, **how: Unpack[Asked]
    ) -> Reply | None:
        """Publish an event and wait for the first reply, for `timeout` from the moment when the
        event is in the log. None: nobody answered in time, and nobody was told that he did. Asked
        again with the same `message_id` within fifteen seconds, it has the same reply."""
        given = in_ms("timeout", how.pop("timeout", None), how.pop("timeout_ms", None))
        timeout_ms = int(self.dispatcher.options.timeout_ms if given is None else given)
        if not 1 <= timeout_ms <= REPLY_MS_MAX:
            raise Malformed(f"timeout: a reply takes from 1 ms to 7 days, not {timeout_ms} ms")
        how["timeout_ms"] = timeout_ms
        until = trio.current_time() + (timeout_ms + LATE_MS) / 1000
        identity = await self.emit(topic, payload, reply_within_ms=timeout_ms, **how)
        left_ms = int((until - trio.current_time()) * 1000)
        is_repeatable = how.get("message_id") is not None
        return await self.reply(identity, keep=is_repeatable, timeout_ms=left_ms)

    async def respond(
        self,
        request: int | Event,
        payload: bytes | str,
        *,
        content_type: str | None = None,
        headers: dict[str, str] | None = None,
        **wait: Unpack[Waiting],
    ) -> bool:
        """Answer a request, an event or its id. False: somebody was faster, or it is too late."""
        effect = effects.respond(request, payload, content_type=content_type, headers=headers)
        return bool(await self.request(*effect, **wait))
