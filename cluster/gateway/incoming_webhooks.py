"""Webhooks of others: verified, published as events, and only then answered.

A repetition is answered like the first, and is no new event: `cluster/gateway/incoming_events.py`.

May not: tell a sender why it was refused, or let a credential into an event.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from pathlib import Path
from time import monotonic, time
from typing import Final

from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from cluster.client.asyncio import AsyncioClient
from cluster.config.gateway import Incoming
from cluster.errors import LimitExceeded, OutcomeUnknown, TremulaError, Unauthorized
from cluster.gateway import problems
from cluster.gateway.call import answer
from cluster.gateway.callers import NOBODY
from cluster.gateway.incoming_events import Published, publish_once, remember_reply
from cluster.gateway.request import Received
from cluster.gateway.service import Service
from cluster.limits import CONTENT_TYPE_BYTES_MAX
from hooks.effects import Effect, emit, publish
from hooks.webhooks import signing
from hooks.webhooks.incoming_replies import answer_of
from hooks.webhooks.incoming_signatures import SENDERS, STANDARD, Headers, is_from, segment
from pubsub.encoding import NotText, decode_secret

log: Final = logging.getLogger("tremula.http")
LATE_MS: Final = 300
"""So much longer than its time a request is waited for: then it is certain how it ended."""
HEADERS: Final = {"X-Content-Type-Options": "nosniff", "Cache-Control": "no-store"}


class Receiver:
    """Takes the webhooks of one path."""

    def __init__(
        self,
        incoming: Incoming,
        service: Service,
        wall_s: Callable[[], float] = time,
        monotonic_s: Callable[[], float] = monotonic,
    ) -> None:
        self._wall_s = wall_s
        self._monotonic_s = monotonic_s
        self._incoming = incoming
        self._sender = SENDERS[incoming.sender]
        self._service = service
        self._told: dict[Path, str] = {}  # what is wrong with a file, which is said once

    async def receive(self, request: Request) -> Response:
        """The answer to a request."""
        received = Received(request, self._service)
        try:
            return await self._take(request.headers, await received.read_body())
        except ClientDisconnect:
            return Response(status_code=HTTPStatus.BAD_REQUEST)  # which nobody reads
        except TremulaError as error:
            if problems.status_of(error) == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
                return problems.of_error(error)
            log.error("%s: a webhook was not taken: %s", self._incoming.path, error)
            return _postponed(error)
        finally:
            received.over()

    async def _take(self, headers: Headers, body: bytes) -> Response:
        secrets = self._lines(self._incoming.secret_file, self._sender.problem)
        if not is_from(self._sender, secrets, headers, body, int(self._wall_s())):
            return problems.problem(HTTPStatus.UNAUTHORIZED, "refused")
        if self._incoming.sender == STANDARD and signing.CHALLENGE in headers:
            newest = signing.keys_of(secrets)[-1]
            shown = {signing.RESPONSE: signing.response(newest, headers[signing.CHALLENGE])}
            return Response(status_code=HTTPStatus.NO_CONTENT, headers=shown)
        greeting = self._sender.greeting(body)
        if greeting is not None:
            return answer(greeting) if greeting else Response(status_code=HTTPStatus.NO_CONTENT)
        async with self._service.callers.caller(self._token()) as caller:
            patience_ms = self._incoming.reply_within
            if patience_ms is None or not self._sender.wants_reply(body):
                await self._publish(caller.client, headers, body, publish)
                return Response(status_code=HTTPStatus.NO_CONTENT)
            return await self._ask(caller.client, headers, body, patience_ms)

    async def _ask(
        self, client: AsyncioClient, headers: Headers, body: bytes, patience_ms: int
    ) -> Response:
        """Publish it as a request, and tell the sender the reply."""
        until = self._monotonic_s() + (patience_ms + LATE_MS) / 1000
        make = partial(emit, reply_within_ms=patience_ms)
        published = await self._publish(client, headers, body, make, timeout_ms=patience_ms)
        payload = published.reply
        if payload is None:
            left_ms = max(1, int((until - self._monotonic_s()) * 1000))
            try:  # kept, for a repetition that arrives before the reply is remembered
                reply = await client.reply(published.revision, keep=True, timeout_ms=left_ms)
            except TremulaError:  # the event is committed, so the response must not be a refusal
                reply = None
            if reply is not None:
                payload = reply.payload
                await self._remember(client, published, payload)
        told = answer_of(self._incoming.sender, payload)
        status = HTTPStatus.OK if told.body else HTTPStatus.NO_CONTENT
        return Response(told.body, status, HEADERS, told.content_type if told.body else None)

    async def _publish(
        self,
        client: AsyncioClient,
        headers: Headers,
        body: bytes,
        make: Callable[..., Effect],
        timeout_ms: int | None = None,
    ) -> Published:
        """The event that `make` makes, or that was made of an earlier delivery."""
        topic, event = self._incoming.topic, self._sender.event(headers, body)
        if topic.endswith(".>"):
            topic = f"{topic[:-1]}{segment(event)}"
        content_type = headers.get("content-type", "")
        if (size := len(content_type.encode())) > CONTENT_TYPE_BYTES_MAX:
            raise LimitExceeded("content_type_bytes_max", size, CONTENT_TYPE_BYTES_MAX)
        known_by = self._sender.remembered(headers, body)
        made = make(
            topic,
            body,
            content_type=content_type or None,
            headers={"webhook-sender": self._incoming.sender, "webhook-event": event[:256]},
        )
        return await publish_once(
            client, self._incoming.path, known_by, made, timeout_ms=timeout_ms
        )

    async def _remember(self, client: AsyncioClient, published: Published, reply: bytes) -> None:
        """For a repetition. Without that this sender is answered too."""
        try:
            await remember_reply(client, published, reply, timeout_ms=LATE_MS)
        except TremulaError as error:
            log.warning("%s: a repetition will hear no reply: %s", self._incoming.path, error)

    def _token(self) -> str:
        """As whom it is published. Without its token nobody is somebody else."""
        file = self._incoming.token_file
        if file is None:
            return NOBODY
        found = self._lines(file)
        if not found:
            raise Unauthorized(f"{file} has no token")
        return found[0]

    def _lines(
        self, file: Path, problem: Callable[[str], str | None] = lambda line: None
    ) -> list[str]:
        """Read each time, since secrets change. Without the file nobody is let in."""
        found: list[str] = []
        try:
            text = decode_secret(file.read_bytes())
            found = [line.strip() for line in text.splitlines() if line.strip()]
            wrong = next(filter(None, map(problem, found)), "") if found else "it is empty"
        except (OSError, NotText) as error:
            wrong = f"it cannot be read: {getattr(error, 'strerror', error)}"
        if wrong and wrong != self._told.get(file):
            log.error("%s: %s: %s", self._incoming.path, file, wrong)
        self._told[file] = wrong
        return found


def _postponed(error: TremulaError) -> Response:
    """The sender did all right, and should come again. What is wrong inside is not for him."""
    is_unknown = isinstance(error, OutcomeUnknown)
    return problems.problem(
        HTTPStatus.SERVICE_UNAVAILABLE,
        "not taken now",
        problems.RETRY_AFTER,
        outcome="unknown" if is_unknown else "did not happen",
    )
