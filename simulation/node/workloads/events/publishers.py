"""Publishers of single events, batches of events, and batches that also change keys.

Each acknowledged submission is in the log once, at the reported revision, after everything that was
acknowledged before it. A batch is complete and contiguous, and a rejected one leaves no trace.
That also holds for one that is sent several times with an idempotency key.

In a run with `SHORT_WINDOWS`, a client reuses idempotency keys and message ids as they expire.

A *submission* is one atomic request with the events that it should create. submissions.py compares
those with the log.
"""

from collections.abc import Sequence
from random import Random
from typing import Any

from simulation.history import Outcome
from simulation.node.environment import Environment
from simulation.node.models.deduplication import (
    ID_TOPIC,
    KEY_TOPIC,
    SHORT_WINDOWS,
    DeduplicationModel,
)
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient, RequestResult
from simulation.node.workloads.submissions import DELETE, WRITE, Planned, Submissions
from tremula.client import TrioClient
from tremula.events.event import Event
from tremula.protocol import IDEMPOTENT
from tremula.values.units import as_duration

PUBLISHERS = 3
NUMBER_FROM = 500  # each client number identifies a simulated host
TOPICS = ["news.one", "news.two"]
EVENT_KEYS = [None, "x", "y"]
KEYS = [f"b/{number}" for number in range(4)]
BATCH_MAX = 5
IMPOSSIBLE_REVISION = 1 << 40
REFUSED_SHARE = 0.2
"""The share of key batches that end with a change whose expected revision cannot match."""
REPEATED_SHARE = 0.3
"""The share of submissions that have an idempotency key, and are sent twice."""
_PRECEDENCE = (Outcome.OK, Outcome.INFO, Outcome.FAIL)  # the first that any attempt has counts


class Publishers(ClientsWorkload):
    """Several publishers, each of which waits for a response before its next request."""

    def __init__(self, world: Environment, random: Random) -> None:
        self.submissions = Submissions("b")
        super().__init__(world, random, Publisher, range(NUMBER_FROM, NUMBER_FROM + PUBLISHERS))
        self.has_short_windows = SHORT_WINDOWS.items() <= world.options.limits.items()
        if self.has_short_windows:
            self.clients += self.create(Repeater, [NUMBER_FROM + PUBLISHERS])
            self.models = [DeduplicationModel()]

    def check(self, events: Sequence[Event]) -> None:
        """Check the submissions against the log."""
        self.submissions.check(events)


class Publisher(LoopingClient[Publishers]):
    """Publishes one event or a batch, or mixes changes of keys and events in a batch."""

    async def operate(self, client: TrioClient) -> None:
        verb = self.random.choice(["publish", "publish_batch", "batch"])
        count = 1 if verb == "publish" else self.random.randint(1, BATCH_MAX)
        submissions = self.workload.submissions
        submission = submissions.begin()
        draw = self._draw_change if verb == "batch" else self._draw_event
        submission.planned += [draw(f"{submission.name}.{n}".encode()) for n in range(count)]
        args: list[Any]
        if verb == "batch":
            args = [submission.items]
            if self.random.random() < REFUSED_SHARE:
                args[0].append(["delete", self.random.choice(KEYS), IMPOSSIBLE_REVISION])
        else:
            items = [item[1:] for item in submission.items]
            args = items[0] if verb == "publish" else [items]

        async def send(name: str, arguments: list[Any]) -> RequestResult:
            timeout_ms = self.timeout_ms()
            request = client.request(
                name, arguments, timeout=as_duration(timeout_ms), trace=submission.trace
            )
            return await self.call(f"{verb} {submission.name} of {count}", request)

        if self.random.random() < REPEATED_SHARE and not self.workload.has_short_windows:
            keyed = [submission.name, b"", verb, args]
            responses = [await send(IDEMPOTENT, keyed) for _ in range(2)]
            response = min(responses, key=lambda each: _PRECEDENCE.index(each.outcome))
        else:
            response = await send(verb, args)
        revisions: Sequence[int] = ()
        if response.is_ok:
            first, found = (response.result, 1) if verb == "publish" else response.result
            revisions = range(first, first + found)
        submissions.end(submission, response.outcome, revisions)

    def _draw_event(self, payload: bytes) -> Planned:
        return self.random.choice(TOPICS), self.random.choice(EVENT_KEYS), payload

    def _draw_change(self, value: bytes) -> Planned:
        key, chance = self.random.choice(KEYS), self.random.random()
        if chance > 0.8:
            return self._draw_event(value)
        return (DELETE, key, None) if chance < 0.3 else (WRITE, key, value)


class Repeater(LoopingClient[Publishers]):
    """Publishes with the same few idempotency keys and message ids. The model checks the log."""

    async def operate(self, client: TrioClient) -> None:
        name = self.random.choice("abc")
        await self.send(client, IDEMPOTENT, name, b"", "publish", [KEY_TOPIC, name, b""])
        await self.send(client, "publish", ID_TOPIC, name, b"", None, None, {"message_id": name})
