"""Incoming webhooks at several gateways, checked against docs/reference/webhooks.md.

Senders of every kind repeat their deliveries, and all idle gateways receive the same delivery at
the same moment, while nodes die and leaders change. Some requests are forged. The gateway's
production receiver handles them; only the HTTP server around it is missing.

A *sender* is a service such as GitHub or Slack, and a *delivery* is one of its events. However
often a delivery arrives, it must be published at most once, and get the same reply. Time is divided
into *turns* of `EVERY_S`, each with one delivery.

In each turn, a `Gateway` first sends a forged request, which must get 401. It then sends the
genuine one, and checks the response against the log. A hook replies to most of the deliveries that
want a reply. The cluster is *healthy* once the faults are over and all nodes follow one leader.
"""

import html
import json
import logging
import math
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace
from typing import Any, Final

import trio
from starlette.requests import Request
from starlette.responses import Response

from cluster.core.config.gateway import Incoming, Settings
from cluster.gateway.protocol.headers import COMPLETE
from cluster.gateway.webhooks.incoming import Receiver
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient
from simulation.node.workloads.handler_checks import WRITES, work
from simulation.node.workloads.health import Health
from simulation.node.workloads.webhooks import webhook_senders
from simulation.true_time import EPOCH_MS
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.effects import Effect, respond
from tremula.events.event import Event, WriteData
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook
from tremula.runtime.loading.registry import Registry

NUMBER: Final = 1_200
"""The host of the gateways, chosen so that no other client has the same."""
GATEWAYS: Final = 3
EVERY_S: Final = 0.25
REPEAT_SHARE: Final = 0.35
"""The share of deliveries that repeat an earlier one."""
REPLY_WITHIN_MS: Final = 400
TOLERANCE_S: Final = 300
DEDUP_WINDOW_MS: Final = 4 * 86_400_000
BODY_BYTES_MAX: Final = 1 << 20
STANDSTILL_MS: Final = 2 * 3_600_000
"""The time of an event may be this far ahead after a wrong clock was corrected."""
HEALTHY_S: Final = 2.0
"""Deliveries continue until the cluster has been healthy for this long."""
NO_REPLY_TEXT: Final = "No reply arrived in time."

logging.getLogger("tremula.http").addHandler(logging.NullHandler())  # the trace has each response


@dataclass
class SentDelivery:
    """One event of a sender, and how the gateways responded to it."""

    number: int  # may be reused on the sender's other path
    kind: str
    wants_reply: bool
    bodies: list[bytes] = field(default_factory=list)  # of its genuine requests
    replies: set[str | None] = field(default_factory=set)  # None: no reply in time
    healthy_replies: set[str | None] = field(default_factory=set)  # received while healthy

    @property
    def topic(self) -> str:
        return f"{'commands' if self.wants_reply else 'deliveries'}.{self.kind}"


class IncomingWebhooks(ClientsWorkload):
    """Tracks the senders, their secrets, and the responses that they received."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, Gateway, [NUMBER] * GATEWAYS)
        self.health = Health(world)
        self.wants_large_body = True
        self.deliveries: list[SentDelivery] = []
        # The first secret is retired, and the other two are valid.
        self.secrets = [webhook_senders.draw_secret(random) for _ in range(3)]
        self._turn, self._sent = 0, 0

    def register(self, machine: Machine, registry: Registry) -> None:
        """See `Workload`."""

        @hook("commands.>", name="commands", start="earliest", partitions=2)
        async def reply(context: HookContext) -> Effect | None:
            await work(self.random, 0.05, 0.0)
            is_ignored = context.revision % 5 == 0
            return None if is_ignored else respond(context.event, f"<!all> {context.revision}")

        registry.add(reply)

    def begin(self, nursery: trio.Nursery) -> None:
        """See `Workload`."""
        self._write_secrets()
        super().begin(nursery)
        nursery.start_soon(self.health.run)
        nursery.start_soon(self._stop_when_healthy)

    def stop(self) -> None:
        """Keep running for a while, because some guarantees need a healthy cluster."""

    async def _stop_when_healthy(self) -> None:
        await self.health.wait(HEALTHY_S)
        super().stop()

    def _write_secrets(self) -> None:
        for kind in webhook_senders.KINDS:
            lines = (f"{webhook_senders.line_of(kind, secret)}\n" for secret in self.secrets[1:])
            (self.world.site.folder / f"{kind}.secret").write_text("".join(lines))

    def delivery_for_turn(self, turn: int) -> SentDelivery:
        """Return the new or repeated delivery that all gateways receive in this turn."""
        random, deliveries = self.random, self.deliveries
        if turn != self._turn:
            self._turn, self._sent = turn, len(deliveries)
            if turn % 10 == 0:
                self.secrets = [*self.secrets[1:], webhook_senders.draw_secret(random)]
                self._write_secrets()
            if deliveries and random.random() < REPEAT_SHARE:
                self._sent = random.choice((random.randrange(len(deliveries)), len(deliveries) - 1))
            elif deliveries and deliveries[-1].number == self._sent - 1 and random.random() < 0.3:
                # The same number on the sender's other path must count as a new delivery.
                previous = deliveries[-1]
                deliveries.append(
                    SentDelivery(previous.number, previous.kind, not previous.wants_reply)
                )
            else:
                kind = random.choice(webhook_senders.KINDS)
                deliveries.append(SentDelivery(len(deliveries), kind, random.random() < 0.5))
        return deliveries[self._sent]

    def published(self, delivery: SentDelivery) -> list[Event]:
        """Return the events of a delivery that are committed by now."""
        topic = f"{delivery.topic}.{webhook_senders.event_name(delivery.kind)}"
        return [
            event
            for event in self.world.archive.events
            if event.topic == topic and json.loads(event.payload)["number"] == delivery.number
        ]

    def check(self, events: Sequence[Event]) -> None:
        """Check that each delivery has at most one event, with the right content and reply."""
        for delivery in self.deliveries:
            found, name = self.published(delivery), f"delivery {delivery.number}"
            if len(found) > 1:
                raise Violation(f"{name} was published twice: {[each.revision for each in found]}")
            for event in found:
                headers = {k: v for k, v in event.headers.items() if k != "reply-until"}
                expected_headers = {
                    "webhook-sender": delivery.kind,
                    "webhook-event": event.topic.split(".")[2],
                }
                if event.payload not in delivery.bodies:
                    raise Violation(f"{name} was published with a body that was not signed")
                if (headers, event.content_type) != (expected_headers, "application/json"):
                    raise Violation(f"{name} was published with wrong headers: {event}")
                if delivery.replies - {None, f"<!all> {event.revision}"}:
                    raise Violation(f"{name} got the replies {delivery.replies}")
        self._check_deduplication(events)

    def _check_deduplication(self, events: Sequence[Event]) -> None:
        """Check that deliveries and their replies are stored for repetitions after four days."""
        stored = set()
        for event in events:
            if event.topic == WRITES and str(event.key).startswith("tremula/received/"):
                value = event.data[WriteData.VALUE]
                stored.add(value[1:].decode(errors="replace"))  # or a body's digest
                expires_ms = event.data[WriteData.EXPIRES_MS]
                if (
                    expires_ms is None
                    or expires_ms - event.wall_ms < DEDUP_WINDOW_MS - STANDSTILL_MS
                ):
                    raise Violation(f"a delivery is not remembered for four days: {event}")
        for delivery in self.deliveries:
            if delivery.healthy_replies - {None} - stored:
                raise Violation(f"the reply to delivery {delivery.number} is not remembered")


class Gateway(LoopingClient[IncomingWebhooks]):
    """Passes the senders' requests to the production receiver."""

    async def operate(self, client: TrioClient) -> None:
        turn = math.floor(trio.current_time() / EVERY_S) + 1
        await trio.sleep_until(turn * EVERY_S)
        if self.stopping:
            return
        delivery, random = self.workload.delivery_for_turn(turn), self.random
        await self._forge(client, delivery)
        if self.workload.wants_large_body and self.workload.health.has_lasted(HEALTHY_S / 2):
            self.workload.wants_large_body = False
            await self._send_large_body(client, delivery)
        body = webhook_senders.body_of(delivery.kind, delivery.number, len(delivery.bodies))
        delivery.bodies.append(body)
        secret, age_s = random.choice(self.workload.secrets[1:]), random.choice((0, 0, -300, 300))
        headers = webhook_senders.headers_of(
            delivery.kind, secret, delivery.number, _now_s() - age_s, body
        )
        with self.maybe_crash():
            began_s = trio.current_time()
            response = await self._receive(client, delivery, headers, body)
            self._check_response(delivery, response, self.workload.health.since_s <= began_s)
            await self._check_late_gateway(client, delivery)
            return
        self.disconnect()  # the gateway crashes

    def _check_response(self, delivery: SentDelivery, response: Response, is_healthy: bool) -> None:
        name, status = f"delivery {delivery.number} of {delivery.kind}", response.status_code
        self.record(f"{name}: {status}")
        if status == 503:
            return
        if status not in (200, 202, 204):
            raise Violation(f"{name} is genuine but got {status}")
        if not self.workload.published(delivery):
            raise Violation(f"{name} got {status} before it was in the log")
        reply = _reply_in(delivery, response)
        if is_healthy:
            delivery.healthy_replies.add(reply)
            if len(delivery.healthy_replies) > 1:
                raise Violation(f"repetitions of {name} got different replies")
        delivery.replies.add(reply)

    async def _check_late_gateway(self, client: TrioClient, delivery: SentDelivery) -> None:
        """Check that a gateway still gets the reply if it found none stored a moment earlier."""
        if delivery.healthy_replies - {None}:
            revision = self.workload.published(delivery)[0].revision
            response = await self.call(f"wait for {revision}", client.reply(revision, keep=True))
            age_s = self.world.time_s() - self.world.archive.seen_s[revision - 1]
            if response.is_ok and response.result is None and age_s < 10:
                raise Violation(f"a repetition of delivery {delivery.number} would get no reply")

    async def _forge(self, client: TrioClient, delivery: SentDelivery) -> None:
        """Check that a request with a retired secret, another body or a wrong time gets 401."""
        kind, secrets = delivery.kind, self.workload.secrets
        flaws = ["secret", "proof", *["body"] * (kind != "gitlab")]  # GitLab signs nothing
        flaw = self.random.choice(flaws + ["old", "future"] * (kind in webhook_senders.TIMESTAMPED))
        body = webhook_senders.body_of(kind, delivery.number, -1) + b" "
        now_s = _now_s() + {"old": -TOLERANCE_S - 1, "future": TOLERANCE_S + 1}.get(flaw, 0)
        secret = secrets[0 if flaw == "secret" else 1]
        headers = webhook_senders.headers_of(kind, secret, delivery.number, now_s, body)
        if flaw == "proof":
            name = next(iter(headers))
            headers[name] = self.random.choice(("", headers[name][:-4]))
            headers = {name: text for name, text in headers.items() if text}
        response = await self._receive(client, delivery, headers, body + b" " * (flaw == "body"))
        if response.status_code != 401:
            raise Violation(f"a forged request of {kind} ({flaw}) got {response.status_code}")

    async def _send_large_body(self, client: TrioClient, delivery: SentDelivery) -> None:
        """Check that a genuine request with one byte too many gets 413, which ends its retries."""
        body = webhook_senders.body_of(delivery.kind, -1, 0).ljust(BODY_BYTES_MAX + 1)
        secret = self.workload.secrets[1]
        headers = webhook_senders.headers_of(delivery.kind, secret, -1, _now_s(), body)
        status = (await self._receive(client, delivery, headers, body)).status_code
        if status != 413:
            raise Violation(f"a body of {len(body)} bytes got {status}, expected 413")

    async def _receive(
        self, client: TrioClient, delivery: SentDelivery, headers: dict[str, str], body: bytes
    ) -> Response:
        incoming = Incoming(
            path=f"/hooks/{delivery.topic}",
            sender=delivery.kind,
            secret_file=self.world.site.folder / f"{delivery.kind}.secret",
            topic=f"{delivery.topic}.>",
            reply_within=REPLY_WITHIN_MS if delivery.wants_reply else None,
        )
        callers = SimpleNamespace(caller=lambda token: nullcontext(SimpleNamespace(client=client)))
        service: Any = SimpleNamespace(
            settings=_SETTINGS, reserve_body_bytes=lambda size: None, callers=callers, decoder=None
        )
        headers = {**headers, "content-type": "application/json", "cookie": "private"}
        lines = [(name.encode(), text.encode()) for name, text in headers.items()]

        async def read_body() -> dict[str, Any]:
            return {"type": "http.request", "body": body}

        request = Request({"type": "http", "headers": lines, COMPLETE: True}, read_body)
        return await Receiver(incoming, service, _now_s, trio.current_time).receive(request)


_SETTINGS: Final = Settings()


def _now_s() -> int:
    return EPOCH_MS // 1000 + int(trio.current_time())


def _reply_in(delivery: SentDelivery, response: Response) -> str | None:
    """Extract the reply text from a response in its sender's format, or return None."""
    body = bytes(response.body)
    status = 200 if body else {"slack": 200, "discord": 202}.get(delivery.kind, 204)
    if response.status_code != status or (body and not delivery.wants_reply):
        raise Violation(f"delivery {delivery.number} got {response.status_code} with {body!r}")
    if not delivery.wants_reply or delivery.kind not in webhook_senders.CHATS:
        return body.decode() or None
    message = json.loads(body or "{}")
    if delivery.kind == "slack":
        text = message.get("text", "<")
        is_harmless, text = "<" not in text, html.unescape(text)
    else:
        text = message.get("data", {}).get("content")
        is_harmless = message.get("data", {}).get("allowed_mentions") == {"parse": []}
    if not is_harmless:
        raise Violation(f"{delivery.kind} got no message, or one that mentions people: {body!r}")
    return None if text == NO_REPLY_TEXT else str(text)
