"""Receive webhooks: verify the signature, publish an event, and only then respond.

A retry gets the same response and publishes nothing (`incoming_events.py`). A sender never learns
why it was refused (the log has the reason), and credentials never enter an event.
"""

import logging
from collections.abc import Callable
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from pathlib import Path
from time import monotonic, time
from typing import Any, Final, NamedTuple

from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from cluster.core.config.gateway import Incoming
from cluster.core.metrics.counters import RateLimitedCounters
from cluster.gateway.backend.callers import ANONYMOUS
from cluster.gateway.backend.service import Service
from cluster.gateway.protocol import problems
from cluster.gateway.requests.incoming import IncomingRequest
from cluster.gateway.requests.route_call import decode_body, json_response
from cluster.gateway.webhooks.incoming_events import (
    KEY_REUSED,
    Published,
    publish_once,
    remember_reply,
)
from hooks.webhooks import signing
from hooks.webhooks.incoming_bodies import FORM, JSON, form_as_json
from hooks.webhooks.incoming_providers import PROVIDERS, STANDARD, topic_of
from hooks.webhooks.incoming_replies import format_reply
from hooks.webhooks.incoming_signatures import Headers, signature_problem
from tremula.client.asyncio import AsyncioClient
from tremula.effects import Effect, emit, publish
from tremula.errors import LimitExceeded, OutcomeUnknown, QuotaExceeded, TremulaError, Unauthorized
from tremula.limits.keys import CONTENT_TYPE_BYTES_MAX, PAYLOAD_BYTES_MAX
from tremula.values.encoding import NotText, decode_secret
from tremula.values.units import as_duration

log: Final = logging.getLogger("tremula.http")
REPLY_MARGIN_MS: Final = 300
"""How long to wait beyond a request's timeout, so that its outcome is certain."""
KEPT_HEADER_CHARACTERS_MAX: Final = 256
HEADERS: Final = {"X-Content-Type-Options": "nosniff", "Cache-Control": "no-store"}


class _Delivery(NamedTuple):
    """A verified request: its event, and how to respond."""

    id: str  # the same for each retry
    key: str | None  # its Idempotency-Key
    body: bytes
    topic: str
    payload: bytes
    content_type: str | None
    headers: dict[str, str]
    handshake: dict[str, Any] | None  # the response to a verification ping, which has no event
    ack_status: HTTPStatus
    reply_within_ms: int | None  # None: the sender does not wait for a reply


class Receiver:
    """Receives the webhooks of one path."""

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
        self._sender = PROVIDERS[incoming.sender]
        self._service = service
        self._logged: dict[Path, str] = {}  # the problem of each file, which is logged once
        self._refusals = RateLimitedCounters[str]()  # by reason
        self._reply_within_ms = incoming.reply_within
        if (limit_ms := self._sender.timeout_ms) and limit_ms < (incoming.reply_within or 0):
            self._reply_within_ms = limit_ms
            log.warning(
                "%s: reply_within is reduced to %d ms, because %s does not wait much longer",
                incoming.path, limit_ms, incoming.sender,
            )  # fmt: skip

    async def receive(self, request: Request) -> Response:
        """Handle one delivery."""
        received = IncomingRequest(request, self._service)
        try:
            return await self._handle(request, await received.read_body())
        except ClientDisconnect:
            # the client is gone and will not read it
            return Response(status_code=HTTPStatus.BAD_REQUEST)
        except TremulaError as error:
            if problems.status_of(error) == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
                self._log_refusal(request, "the request is too large")
                return problems.error_response(error)
            if error.code == KEY_REUSED:
                self._log_refusal(request, "its Idempotency-Key was used with another body")
                return problems.error_response(error)
            self._log_failure(request.headers, error)
            return _retry_response(error)
        finally:
            received.release()

    async def _handle(self, request: Request, body: bytes) -> Response:
        sender, headers = self._sender, request.headers
        if sender.is_probe(body):
            return Response(status_code=HTTPStatus.OK)
        secrets = self._read_secrets(self._incoming.secret_file, sender.secret_problem)
        if reason := signature_problem(sender.verify, secrets, headers, body, int(self._wall_s())):
            self._log_refusal(request, reason)
            return problems.problem(HTTPStatus.UNAUTHORIZED, "refused")
        if self._incoming.sender == STANDARD and signing.CHALLENGE in headers:
            newest = signing.keys_of(secrets)[-1]
            shown = {
                signing.RESPONSE: signing.challenge_response(newest, headers[signing.CHALLENGE])
            }
            return Response(status_code=HTTPStatus.NO_CONTENT, headers=shown)
        delivery = await decode_body(self._service, len(body), self._parse, headers, body)
        if delivery.handshake:
            return json_response(delivery.handshake)
        if delivery.handshake is not None:  # Discord requires a content type even without a body
            return Response(status_code=HTTPStatus.NO_CONTENT, media_type=JSON)
        async with self._service.callers.caller(self._token()) as caller:
            if delivery.reply_within_ms is None:
                await self._publish(caller.client, delivery, publish, sender.timeout_ms)
                return Response(status_code=delivery.ack_status)
            return await self._publish_and_wait(caller.client, delivery, delivery.reply_within_ms)

    def _parse(self, headers: Headers, body: bytes) -> _Delivery:
        """Do everything that parses the body, which takes long for a large one."""
        sender, incoming = self._sender, self._incoming
        payload, content_type = self._payload(headers, body)
        if len(payload) > PAYLOAD_BYTES_MAX:  # without a leader, the sender would get 503 and retry
            raise LimitExceeded("payload_bytes_max", len(payload), PAYLOAD_BYTES_MAX)
        event = sender.event_type(headers, payload)
        own = {
            "webhook-sender": incoming.sender,
            "webhook-event": event[:KEPT_HEADER_CHARACTERS_MAX],
        }
        waits = self._reply_within_ms is not None and sender.wants_reply(body)
        return _Delivery(
            id=sender.dedup_id(headers, body),
            key=headers.get("idempotency-key") if sender.checks_idempotency_key else None,
            body=body,
            topic=topic_of(incoming.topic, event, nested=incoming.nested_topics),
            payload=payload,
            content_type=content_type or None,
            headers={**own, **self._kept_headers(headers)},
            handshake=sender.handshake(body),
            ack_status=sender.ack_status(body),
            reply_within_ms=self._reply_within_ms if waits else None,
        )

    async def _publish_and_wait(
        self, client: AsyncioClient, delivery: _Delivery, reply_timeout_ms: int
    ) -> Response:
        """Publish the delivery as a request, and return the reply to the sender."""
        until = self._monotonic_s() + (reply_timeout_ms + REPLY_MARGIN_MS) / 1000
        make = partial(emit, reply_within=as_duration(reply_timeout_ms))
        published = await self._publish(client, delivery, make, reply_timeout_ms)
        payload = published.reply
        if payload is None:
            left_ms = max(1, int((until - self._monotonic_s()) * 1000))
            try:  # kept, for a repetition that arrives before the reply is remembered
                reply = await client.reply(
                    published.revision, keep=True, timeout=as_duration(left_ms)
                )
            except TremulaError:  # the event is committed, so the response must not be a refusal
                reply = None
            if reply is not None:
                payload = reply.payload
                await self._store_reply(client, published, payload)
        size = len(delivery.body) + len(payload or b"")
        response = await decode_body(
            self._service, size, format_reply, self._incoming.sender, delivery.body, payload
        )
        if not response.body:
            return Response(status_code=delivery.ack_status, headers=HEADERS)
        return Response(response.body, HTTPStatus.OK, HEADERS, response.content_type)

    async def _publish(
        self,
        client: AsyncioClient,
        delivery: _Delivery,
        make: Callable[..., Effect],
        timeout_ms: int | None,
    ) -> Published:
        """Publish the event that `make` builds, unless an earlier attempt has published it."""
        made = make(
            delivery.topic,
            delivery.payload,
            content_type=delivery.content_type,
            headers=delivery.headers,
        )
        body_digest = sha256(delivery.body).digest() if delivery.key else b""
        return await publish_once(
            client, self._incoming.path, delivery.id, made,
            key=delivery.key, body_digest=body_digest, timeout_ms=timeout_ms,
        )  # fmt: skip

    def _payload(self, headers: Headers, body: bytes) -> tuple[bytes, str]:
        """Return the payload of the event and its content type."""
        content_type = headers.get("content-type", "")
        if (size := len(content_type.encode())) > CONTENT_TYPE_BYTES_MAX:
            raise LimitExceeded("content_type_bytes_max", size, CONTENT_TYPE_BYTES_MAX)
        configured = self._incoming.decode_forms
        decodes = self._sender.decodes_forms if configured is None else configured
        is_form = decodes and content_type.lower().startswith(FORM)
        if is_form and (decoded := form_as_json(body)):
            return decoded, JSON
        return body, content_type

    def _kept_headers(self, headers: Headers) -> dict[str, str]:
        names = (name for name in self._sender.kept_headers if name in headers)
        return {name: headers[name][:KEPT_HEADER_CHARACTERS_MAX] for name in names}

    def _log_refusal(self, request: Request, reason: str) -> None:
        """Log each reason at most once a minute, because anyone can cause a refusal."""
        self._refusals.record(reason, example=request.client.host if request.client else "?")
        for subject, count in self._refusals.due(self._monotonic_s()):
            log.warning(
                "%s: refused a webhook from %s: %s%s",
                self._incoming.path, count.example, subject,
                f" ({count.times} times since the last report)" if count.times > 1 else "",
            )  # fmt: skip

    def _log_failure(self, headers: Headers, error: TremulaError) -> None:
        """Log why a delivery was not published, and which one the operator has to redeliver."""
        advice = ""
        if not self._sender.retries:
            details = self._kept_headers(headers) or ""
            advice = f"; {self._incoming.sender} does not retry, so redeliver it there {details}"
        log.error("%s: could not accept a webhook: %s%s", self._incoming.path, error, advice)

    async def _store_reply(self, client: AsyncioClient, published: Published, reply: bytes) -> None:
        """Store the reply for retries. The sender gets its response even if this fails."""
        try:
            await remember_reply(client, published, reply, timeout_ms=REPLY_MARGIN_MS)
        except TremulaError as error:
            log.warning("%s: could not store the reply for retries: %s", self._incoming.path, error)

    def _token(self) -> str:
        """Return the token to publish with. An empty token file must not mean anonymous access."""
        file = self._incoming.token_file
        if file is None:
            return ANONYMOUS
        found = self._read_secrets(file)
        if not found:
            raise Unauthorized(f"{file} has no token")
        return found[0]

    def _read_secrets(
        self, file: Path, problem: Callable[[str], str | None] = lambda line: None
    ) -> list[str]:
        """Read a file of secrets, each time because they rotate.

        Without it, every sender is refused.
        """
        found: list[str] = []
        try:
            text = decode_secret(file.read_bytes())
            found = [line.strip() for line in text.splitlines() if line.strip()]
            wrong = next(filter(None, map(problem, found)), "") if found else "it is empty"
        except (OSError, NotText) as error:
            wrong = f"it cannot be read: {getattr(error, 'strerror', error)}"
        if wrong and wrong != self._logged.get(file):
            log.error("%s: %s: %s", self._incoming.path, file, wrong)
        self._logged[file] = wrong
        return found


def _retry_response(error: TremulaError) -> Response:
    """Ask the sender to retry, without revealing the internal error."""
    if isinstance(error, QuotaExceeded):
        detail = "the daily quota is used up; retry later"
        return problems.problem(HTTPStatus.TOO_MANY_REQUESTS, detail, problems.until_reset(error))
    is_unknown = isinstance(error, OutcomeUnknown)
    return problems.problem(
        HTTPStatus.SERVICE_UNAVAILABLE,
        "temporarily unavailable; retry later",
        problems.RETRY_AFTER,
        outcome="unknown" if is_unknown else "did not happen",
    )
