"""Simulated receivers of outgoing webhooks, which record every request for webhook_checks.py.

On each node, a `MachineSender` runs the production webhook sender with a fake connection that calls
a `Receiver` directly. A receiver is slow, fails at random, and sometimes gives a wrong response to
a verification challenge. It always fails a *poisoned* event, whose payload names the status.
"""

import json
import math
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from email.utils import formatdate
from itertools import count, cycle
from random import Random
from typing import Any, Final

import trio

from hooks.outgoing.http_client import NotSent, Response, Sender
from hooks.webhooks.sending import WebhookSender
from simulation.node.environment import Environment
from simulation.node.machine import Machine, SimulatedPorts
from simulation.node.workloads.webhooks.webhook_model import Version, Webhook, challenge_response
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.exceptions import Refused, TryAgain

TICK_S: Final = 0.1
STALE_TICKS: Final = 4
"""A node may keep using the previous settings for a quarter of a second (docs/adr/0028)."""
LATENCY_S: Final = 0.04
FAILURE_PROBABILITY: Final = 0.25
SUCCESSES: Final = (200, 202, 204, 204, 299)
FAILURES: Final = (
    *((status, "") for status in (300, 302, 400, 408, 410, 425, 429, 499, 501, 502, 503, 504)),
    (429, "seconds"), (500, "seconds"), (503, "date"), (500, "abort-message"), (500, "disable"),
    (204, "disable"), (0, "reset"), (0, "hang"),
)  # fmt: skip
"""Each is a status, and a header or connection fault. They are used in turn, so most occur."""
CONTROL_HEADER: Final = "webhook-delivery"


@dataclass
class ReceivedRequest:
    """One request and its result. `began` and `ended` order the requests of a run."""

    url: str
    headers: Mapping[str, str]
    body: bytes
    context: HookContext
    node: str
    # the node acts on its state at one of these revisions or between them
    revision_range: tuple[int, int]
    wall_ms: int  # of the node
    began: int
    sent_s: float
    sent_tick: int
    ended: float = math.inf
    ended_s: float = math.inf
    ended_tick: float = math.inf
    ended_revision: float = math.inf  # the newest of the cluster
    in_file: Version | None = None  # the definition in the configuration file, if it has one
    response: Response | None = None
    retry_after_s: float = 0.0  # the delay that the response requested
    is_complete: bool = False  # the node has learned the result; else the attempt was cancelled

    @property
    def positions(self) -> list[int]:
        """The revisions of its events. For a resent event, this is the revision of the resend."""
        return [delivery.revision for delivery in self.context.deliveries]

    @property
    def is_accepted(self) -> bool:
        return self.response is not None and self.response.status in SUCCESSES

    @property
    def directive(self) -> str | None:
        return None if self.response is None else self.response.headers.get(CONTROL_HEADER)

    def __str__(self) -> str:
        result = "no answer" if self.response is None else self.response.status
        return (
            f"attempt {self.context.attempt} at {self.positions} by {self.node}"
            f" at {self.sent_s:.3f} s ({result})"
        )


@dataclass
class Receiver:
    """The receiver of one webhook."""

    webhook: Webhook
    random: Random
    failures: Iterator[tuple[int, str]]
    requests: list[ReceivedRequest] = field(default_factory=list)
    verifications: defaultdict[str, list[int]] = field(default_factory=lambda: defaultdict(list))
    """By URL: the requests whose challenge it answered correctly."""
    is_down: bool = False  # it fails every request
    successes_left: int = 0  # this many requests succeed although it is down
    in_file: Version | None = None
    is_flaky: bool = True

    @property
    def attempts(self) -> list[ReceivedRequest]:
        """Return the requests without tests and challenges."""
        return [request for request in self.requests if not request.context.dry_run]

    async def respond(self, request: ReceivedRequest) -> Response:
        """Respond to a request, fail, or hang."""
        random = self.random
        await trio.sleep(random.random() * LATENCY_S)
        if "webhook-challenge" in request.headers:
            return await self._respond_to_challenge(request)
        body = b"answer %d" % request.began
        if self.successes_left:
            self.successes_left -= 1
        elif poison := 500 if self.is_down else self._poison(request):
            return Response(poison, {}, body)
        if not self.is_flaky or random.random() >= FAILURE_PROBABILITY:
            return Response(random.choice(SUCCESSES), {}, body)
        status, detail = next(self.failures)
        if detail == "reset":
            raise NotSent("the connection was reset")
        if detail == "hang":
            await trio.sleep_forever()
        headers = {}
        if detail == "seconds":
            headers["retry-after"], request.retry_after_s = "1", 1.0
        elif detail == "date":
            now_s = request.wall_ms / 1000 + trio.current_time() - request.sent_s
            until_s = math.floor(now_s + 1.5)
            headers["retry-after"] = formatdate(until_s, usegmt=True)
            request.retry_after_s = until_s - now_s
        elif detail:
            headers[CONTROL_HEADER] = detail
        return Response(status, headers, body)

    def _poison(self, request: ReceivedRequest) -> int | None:
        """Return the status with which an event of the request always fails, if there is one."""
        first = (each.event for each in request.context.deliveries if not each.replayed)
        statuses = (json.loads(event.payload).get("status") for event in first)
        status = next(filter(None, statuses), None)
        if status is None or self.webhook.on_failure == "block":
            return None
        # An open circuit breaker treats any status but 400 as an outage, and would probe with this
        # event forever. So accept a repeated probe once the run is finishing.
        has_recovered = status != 400 and not self.is_flaky and self._repeats_probe(request)
        return None if has_recovered else status

    def _repeats_probe(self, request: ReceivedRequest) -> bool:
        """Return whether an earlier request for the same events has used up no attempt."""
        return any(
            each is not request
            and each.positions == request.positions
            and each.context.fencing_token == request.context.fencing_token
            and each.context.attempt == request.context.attempt
            for each in self.attempts
        )

    async def _respond_to_challenge(self, request: ReceivedRequest) -> Response:
        await trio.sleep(0.2)
        webhook, challenge = self.webhook, request.headers["webhook-challenge"]
        # Not the newest version: a rotation with an unknown outcome may never take effect.
        secret = webhook.versions[webhook.state.version or 0].secrets[0].text
        assert secret is not None, "the owner of a verified webhook chooses its secrets"
        status, shown = 204, challenge_response(secret, webhook.name, challenge)
        lie = self.random.randrange(8) if self.is_flaky else None
        if lie == 0:
            return Response(204, {}, b"")
        if lie == 1:
            status = 500
        elif lie == 2:
            shown = challenge_response(secret, webhook.name, "another challenge")
        else:
            self.verifications[request.url].append(request.began)
        return Response(status, {"webhook-challenge-response": shown}, b"")


class MachineSender:
    """Runs the production sender of one machine, and hands its requests to the receivers.

    It ticks on the machine, so ticks stand still while the node is frozen or waits for its disk.
    """

    def __init__(self, world: Environment, machine: Machine, network: ReceiverNetwork) -> None:
        self.machine = machine
        self.network = network
        self.ticks = 0
        self.world = world
        self._wall_ms = SimulatedPorts(machine, world.site, Random(0)).wall_ms
        self._readings = [(0.0, self._wall_ms())]  # of the wall clock, with their times
        self._revisions: deque[int] = deque([0], STALE_TICKS)  # applied at the last ticks
        with world.site.scheduler.on_host(machine.name):
            world.site.nursery.start_soon(self._tick)

    @property
    def revision_range(self) -> tuple[int, int]:
        """Return the oldest and the newest revision whose state the node may act on."""
        node = self.machine.node
        newest = 0 if node is None or node.storage is None else node.machine.revision
        return min(*self._revisions, newest), newest

    def wall_range_ms(self, since_s: float) -> tuple[int, int]:
        """Return bounds for what the machine's wall clock, which may jump, showed since a time."""
        first = bisect_left(self._readings, (since_s,))
        readings = [wall_ms for _, wall_ms in self._readings[max(first - 1, 0) :]]
        readings.append(self._wall_ms())
        return min(readings) - int(TICK_S * 1000), max(readings) + int(TICK_S * 1000)

    async def _tick(self) -> None:
        while True:
            await trio.sleep(TICK_S)
            self.ticks += 1
            self._readings.append((trio.current_time(), self._wall_ms()))
            self._revisions.append(self.revision_range[1])

    async def run(self, context: HookContext, settings: Mapping[str, Any]) -> None:
        """Make one attempt; implements `BuiltIn`."""
        connection = _Connection(self, context, self._wall_ms())
        try:
            await WebhookSender(connection, connection.wall_s).run(context, settings)
        except Refused, TryAgain:
            connection.complete()
            raise
        connection.complete()


class ReceiverNetwork:
    """The receivers by host."""

    def __init__(self, random: Random) -> None:
        self.receivers: dict[str, Receiver] = {}
        self.steps = count()
        self._random = random
        self._failures = cycle(random.sample(FAILURES, len(FAILURES)))

    def add(self, webhook: Webhook) -> Receiver:
        """Start the receiver of a webhook."""
        receiver = self.receivers[webhook.host] = Receiver(webhook, self._random, self._failures)
        return receiver


class _Connection(Sender):
    """Implements `Sender` for one attempt. The node's clock does not jump within it."""

    def __init__(self, sender: MachineSender, context: HookContext, wall_ms: int) -> None:
        self._machine_sender = sender
        self._context = context
        self._wall_ms = wall_ms
        self._began_s = trio.current_time()
        self._request: ReceivedRequest | None = None

    def wall_s(self) -> float:
        return self._wall_ms / 1000 + (trio.current_time() - self._began_s)

    async def post(
        self, url: str, headers: Mapping[str, str], body: bytes, rest_s: float | None = None
    ) -> Response:
        sender = self._machine_sender
        if not sender.machine.is_connected:
            raise NotSent("the node is dead")
        receiver = sender.network.receivers[url.split("/")[2]]
        request = self._request = ReceivedRequest(
            url,
            headers,
            body,
            context=self._context,
            node=sender.machine.name,
            revision_range=sender.revision_range,
            wall_ms=self._wall_ms,
            began=next(sender.network.steps),
            sent_s=trio.current_time(),
            sent_tick=sender.ticks,
            in_file=receiver.in_file,
        )
        receiver.requests.append(request)
        try:
            request.response = await receiver.respond(request)
            return request.response
        finally:
            self._end(request)

    def complete(self) -> None:
        """Record that the attempt has ended with the result of its request."""
        if self._request is not None:
            self._request.is_complete = self._machine_sender.machine.is_connected
            self._end(self._request)

    def _end(self, request: ReceivedRequest) -> None:
        request.ended, request.ended_s = (
            next(self._machine_sender.network.steps),
            trio.current_time(),
        )
        request.ended_tick = self._machine_sender.ticks
        request.ended_revision = len(self._machine_sender.world.archive.events)
