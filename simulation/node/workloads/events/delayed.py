"""Deduplication by message id, and delayed events.

Any client may publish a message again under its id, through any node, whether or not the previous
attempt got a response. It becomes one event, and all responses name that event. A delayed event is
either published once, never early, or cancelled.

A delay counts real elapsed time, as a key's TTL does (see the workload `ttl`). An absolute
time refers to the cluster's wall clock.
"""

from collections import defaultdict
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any

from cluster.core.raft.clock import DRIFT_MAX
from pubsub.publishing import delayed
from simulation.history import Outcome
from simulation.node.environment import Environment
from simulation.node.models.delayed import DelayedModel
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient, RequestResult
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.effects import Effect
from tremula.events.event import Event
from tremula.values.units import as_duration

CLIENTS = 3
NUMBER_FROM = 700  # each client number identifies a simulated host
PREFIX = "later."
TOPICS = [f"{PREFIX}one", f"{PREFIX}two"]
BATCH_MAX = 3
NEW_MESSAGE_SHARE = 0.5
"""The share of steps that publish a new message. The others repeat or cancel a recent one."""
RECENT_MESSAGES = 8
DELAYS_MS = [0, 300, 1_000, 3_000]
TIMES_MS = [-1_000, 200, 1_000, 3_000]
"""Offsets from the cluster's clock, for events with an absolute time."""
WITHOUT_ID = 0.3  # the share of delayed messages that have no message id
ROUNDING_MS = 2


@dataclass(slots=True, eq=False)
class Message:
    """A message to publish. Its name is both its payload and its message id."""

    name: str
    topic: str
    delay_ms: int | None = None
    at_ms: int | None = None
    has_id: bool = True
    begun_s: float = 0.0
    attempts: list[Outcome] = field(default_factory=list)
    result: int | None = None  # the revision, or the id of the delayed event
    cancels: list[Outcome | bool] = field(default_factory=list)  # each cancel's result, if known

    @property
    def is_delayed(self) -> bool:
        return self.delay_ms is not None or self.at_ms is not None

    @property
    def item(self) -> list[Any]:
        """The message as an item of a batch."""
        options = {"message_id": self.name} if self.has_id else None
        return [self.topic, None, self.name.encode(), None, None, options]


class DelayedEvents(ClientsWorkload):
    """Several clients that publish the same messages, and cancel each other's."""

    def __init__(self, world: Environment, random: Random) -> None:
        self.messages: list[Message] = []
        self._found: dict[str, Event] = {}  # by name, up to revision _read
        self._read = 0
        super().__init__(
            world, random, DelayedEventsClient, range(NUMBER_FROM, NUMBER_FROM + CLIENTS)
        )
        self.models = [DelayedModel(PREFIX)]

    def is_done(self) -> bool:
        """Return whether no delayed event is pending."""
        node = self.world.any_node()
        if node is None or not super().is_done():
            return False
        return delayed.next_due(node.machine.connection) is None

    def find(self, message: Message) -> Event | None:
        """Return the message's event, if any node has applied it."""
        events = self.world.archive.events
        for event in events[self._read :]:
            if event.topic.startswith(PREFIX):
                self._found.setdefault(event.payload.decode(), event)
        self._read = len(events)
        return self._found.get(message.name)

    def on_acknowledged(self, message: Message, answer: int) -> None:
        """Record and check the acknowledgement of a publish."""
        if message.result is None:
            message.result = answer
        if message.result != answer:
            raise Violation(f"{message} returned {message.result} and then {answer}")
        event = self.find(message)
        if not message.is_delayed and (event is None or event.revision != answer):
            raise Violation(f"{message} was acknowledged, but is in the log as {event}")

    def on_cancelled(self, message: Message) -> None:
        """Check after a cancel that the event exists if every cancel came too late."""
        if all(outcome is False for outcome in message.cancels) and self.find(message) is None:
            raise Violation(f"{message} is neither pending nor published")

    def check(self, events: Sequence[Event]) -> None:
        """Check that each message is in the log as often as promised, and not early."""
        found: dict[str, list[Event]] = defaultdict(list)
        for event in events:
            if event.topic.startswith(PREFIX):
                found[event.payload.decode()].append(event)
        if strange := found.keys() - {message.name for message in self.messages}:
            raise Violation(f"no client published {sorted(strange)}")
        for message in self.messages:
            came = found[message.name]
            if len(came) > 1:
                raise Violation(f"{message} is in the log {len(came)} times: {came}")
            self._check_presence(message, came)
            if came and message.is_delayed:
                self._check_time(message, came[0])

    def _check_presence(self, message: Message, came: list[Event]) -> None:
        cancels = message.cancels.count(True)
        if cancels > 1:
            raise Violation(f"{message} was cancelled {cancels} times")
        if came and cancels:
            raise Violation(f"{message} was cancelled, but published: {came}")
        if came and all(outcome is Outcome.FAIL for outcome in message.attempts):
            raise Violation(f"{message} was refused, but published: {came}")
        unclear = any(outcome in (Outcome.OPEN, Outcome.INFO) for outcome in message.cancels)
        if message.result is not None and not (came or cancels or unclear):
            raise Violation(f"{message} was accepted, but never published")

    def _check_time(self, message: Message, event: Event) -> None:
        if event.wall_ms < (message.at_ms or 0):
            raise Violation(f"{message} was published early by the cluster's clock: {event}")
        waited_s = self.world.archive.seen_s[event.revision - 1] - message.begun_s
        if waited_s * 1000 < ((message.delay_ms or 0) - ROUNDING_MS) / DRIFT_MAX:
            raise Violation(f"{message} was published early, after {waited_s:.3f} s: {event}")


class DelayedEventsClient(LoopingClient[DelayedEvents]):
    """Publishes new and repeated messages, immediately or delayed, and cancels delayed ones."""

    async def operate(self, client: TrioClient) -> None:
        random, lately = self.random, self.workload.messages[-RECENT_MESSAGES:]
        if random.random() < NEW_MESSAGE_SHARE or not lately:
            message = self._draw(waits=random.random() < 0.5)
        else:
            message = random.choice(lately)
        if not message.is_delayed:
            await self._publish(client, message)
        elif message.result is not None and random.random() < 0.6:
            await self._cancel(client, message)
        elif message.has_id or not message.attempts:
            await self._delay(client, message)

    def _draw(self, *, waits: bool) -> Message:
        random, messages = self.random, self.workload.messages
        message = Message(f"m-{len(messages)}", random.choice(TOPICS))
        message.begun_s = self.world.time_s()
        if waits:
            message.has_id = random.random() >= WITHOUT_ID
            if random.random() < 0.5:
                message.delay_ms = random.choice(DELAYS_MS)
            else:
                message.at_ms = max(self.world.wall_ms() + random.choice(TIMES_MS), 0)
        messages.append(message)
        return message

    async def _publish(self, client: TrioClient, message: Message) -> None:
        """Publish alone, in a transaction, or in a batch that may contain the message twice."""
        verb = self.random.choice(["publish", "txn", "batch"])
        messages = [message]
        timeout_ms = self.timeout_ms()
        if verb == "publish":
            request: Awaitable[Any] = client.request(
                "publish", message.item, timeout=as_duration(timeout_ms)
            )
        elif verb == "txn":
            event = Effect("publish", tuple(message.item))
            request = client.txn([], [event], timeout=as_duration(timeout_ms))
        else:
            lately = [
                each for each in self.workload.messages[-RECENT_MESSAGES:] if not each.is_delayed
            ]
            count = self.random.randint(0, BATCH_MAX - 1)
            messages += [self.random.choice(lately or messages) for _ in range(count)]
            request = client.publish_all(
                [m.item for m in messages], timeout=as_duration(timeout_ms)
            )
        names = " ".join(each.name for each in messages)
        answer = await self._attempt(f"{verb} {names}", request, messages)
        if answer.is_ok:
            result = answer.result
            revisions = [result] if verb == "publish" else result[1] if verb == "txn" else result
            for each, revision in zip(messages, revisions, strict=True):
                self.workload.on_acknowledged(each, revision)

    async def _delay(self, client: TrioClient, message: Message) -> None:
        args = [*message.item, message.delay_ms, message.at_ms]
        request = client.request("publish_later", args, timeout=as_duration(self.timeout_ms()))
        what = f"publish later {message.name} {message.delay_ms} {message.at_ms}"
        answer = await self._attempt(what, request, [message])
        if answer.is_ok:
            self.workload.on_acknowledged(message, answer.result)

    async def _cancel(self, client: TrioClient, message: Message) -> None:
        assert message.result is not None, "checked by the caller"
        number = len(message.cancels)
        message.cancels.append(Outcome.OPEN)
        request = client.cancel_delayed(message.result, timeout=as_duration(self.timeout_ms()))
        answer = await self.call_or_disconnect(f"cancel {message.name}", request)
        message.cancels[number] = answer.result if answer.is_ok else answer.outcome
        if answer.is_ok:
            self.workload.on_cancelled(message)

    async def _attempt(
        self, what: str, request: Awaitable[Any], messages: list[Message]
    ) -> RequestResult:
        numbers = []
        for message in messages:
            numbers.append(len(message.attempts))
            message.attempts.append(Outcome.OPEN)
        answer = await self.call_or_disconnect(what, request)
        for message, number in zip(messages, numbers, strict=True):
            message.attempts[number] = answer.outcome
        return answer
