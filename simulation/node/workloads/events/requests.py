"""Request and reply while nodes die, checked against docs/guides/request-reply.md.

Clients and a handler compete to reply, often within milliseconds of the deadline. The model finds
each reply in the committed entries, whose clocks decide which reply was the first one in time.

Each reply has a unique payload, `<reply N>`, by which it is found in the entries' bytes. Deadlines
are on the *steady clock*, the cluster's clock that never jumps. The cluster is *healthy* once the
faults are over and all nodes follow one leader.

A `Requester` publishes requests and waits for their replies, which `Responder`s and the handler
send. All of them note what they saw in the request's `RequestRecord` (a `question`). At the end,
`check` finds each request's winning reply, and verifies that only it was accepted and returned.
"""

import math
import re
from collections import defaultdict
from collections.abc import Awaitable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, NamedTuple

import trio

from hooks.configuration.definition import group_name
from pubsub.publishing import replies
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.workloads.clients import (
    TIMEOUTS_MS,
    ClientsWorkload,
    FollowingClient,
    LoopingClient,
    RequestResult,
)
from simulation.node.workloads.committed import (
    CommittedEntry,
    committed_entries,
    without_outdated_verdicts,
)
from simulation.node.workloads.handler_checks import floor_of, work
from simulation.node.workloads.health import Health
from simulation.violation import Violation
from tremula import effects
from tremula.client import TrioClient
from tremula.client.api.events.subscription import Subscription
from tremula.client.api.results import Reply
from tremula.errors import TremulaError
from tremula.events.event import Event
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook
from tremula.runtime.loading.registry import Registry
from tremula.values.units import as_duration

NUMBER_FROM: Final = 1_100  # each client number identifies a simulated host
REQUESTERS, RESPONDERS = 2, 2
OTHER_CLIENT: Final = NUMBER_FROM + REQUESTERS + RESPONDERS
HANDLER: Final = "responder"
FOR_CLIENTS, FOR_ALL, IGNORED = "questions.clients", "questions.all", "questions.ignored"
HANDLED: Final = "responded"
"""The handler publishes its reply here too, in the same effects."""
WITHIN_MS: Final = (30, 100, 100, 300, 2_000)
KEPT_MS: Final = 15_000  # how long a reply can still be fetched after its deadline
PROMPT_S: Final = 0.7
"""In a healthy cluster a waiter gets its result within this time."""
FORGET_S: Final = 0.3
"""In a healthy cluster all nodes learn within this time that a reply was fetched."""
HEALTHY_S: Final = 2.0
"""Requests continue until the cluster has been healthy for this long."""
_REPLY: Final = re.compile(rb"<reply \d+>")


class Fetch(NamedTuple):
    """The result of one wait for a reply, with the commit index before and after it."""

    reply: Reply | None
    began_index: int
    ended_index: int


@dataclass
class SentReply:
    """One reply that a responder sent."""

    actor: str | None  # None: the handler
    is_accepted: bool | None = None  # None: unknown


@dataclass
class RequestRecord:
    """The clients' replies and fetches for one request."""

    within_ms: int
    replies: dict[bytes, SentReply] = field(default_factory=dict)
    fetches: list[Fetch] = field(default_factory=list)
    accepted_s: float = math.inf  # when a responder learned that its reply was accepted


class LogPosition(NamedTuple):
    """The position of an operation in the Raft log."""

    log_index: int
    ordinal: int
    steady_ms: int


class Requests(ClientsWorkload):
    """Records requests, replies and results, and compares them with the log."""

    def __init__(self, world: Environment, random: Random) -> None:
        numbers = range(NUMBER_FROM, NUMBER_FROM + REQUESTERS)
        super().__init__(world, random, Requester, numbers)
        self.health = Health(world)
        self.records: dict[bytes, RequestRecord] = {}
        self.wants_late_fetch = random.random() < 0.5  # it makes the run longer
        self.late_fetches = 0  # in progress
        self._replies = 0
        self._responders = self.create(Responder, range(numbers.stop, OTHER_CLIENT))
        self.has_certificates = True
        self.tasks += [responder.run for responder in self._responders]
        self.tasks += [self.health.run, self._stop_when_healthy]

    def register(self, machine: Machine, registry: Registry) -> None:
        """See `Workload`."""

        @hook(FOR_ALL, name=HANDLER, start="earliest", on_failure="block", partitions=4)
        async def respond(context: HookContext) -> list[effects.Effect]:
            await work(self.random, 0.02, 0.1)
            reply = self.record_reply(context.event, None)
            return [
                effects.respond(context.event, reply, **_metadata(reply)),
                effects.publish(HANDLED, reply, key=context.key),
            ]

        registry.add(respond)

    def stop(self) -> None:
        """Keep running for a while, because some guarantees need a healthy cluster."""

    async def _stop_when_healthy(self) -> None:
        await self.health.wait(HEALTHY_S)
        super().stop()

    def is_done(self) -> bool:
        """Return whether the requesters have finished, and all responders saw every request."""
        node = self.world.any_node()
        if node is None or not super().is_done() or self.late_fetches:
            return False
        requests = [event for event in self.world.archive.events if _is_request(event)]
        for_all = max((each.revision for each in requests if each.topic == FOR_ALL), default=0)
        newest = requests[-1].revision if requests else 0
        return floor_of(node, group_name(HANDLER)) >= for_all and all(
            responder.newest >= newest for responder in self._responders
        )

    def record_reply(self, request: Event, actor: str | None) -> bytes:
        """Record a new reply to a request and return its unique payload."""
        self._replies += 1
        reply = b"<reply %d>" % self._replies
        self.records[request.payload].replies[reply] = SentReply(actor)
        return reply

    def check(self, events: Sequence[Event]) -> None:
        """Find each request's first timely reply in the log, and compare the records with it."""
        entries = without_outdated_verdicts(self.world, committed_entries(self.world))
        positions: defaultdict[bytes, list[LogPosition]] = defaultdict(list)
        for index, entry in entries.items():
            for ordinal, reply in enumerate(_REPLY.findall(entry.operations)):
                positions[reply].append(LogPosition(index, ordinal, entry.steady_ms))
        handled = {event.payload: event.log_index for event in events if event.topic == HANDLED}
        requests = [event for event in events if _is_request(event)]
        if len({request.payload for request in requests}) != len(requests):
            raise Violation("a request with a message id was published twice")
        for responder in self._responders:
            if responder.seen != [request.revision for request in requests]:
                raise Violation(f"client {responder.number} did not get exactly the requests")
        ends = {}
        for request in requests:
            question = self.records[request.payload]
            if request.headers["reply-until"] != str(request.wall_ms + question.within_ms):
                raise Violation(f"request {request.revision} has a wrong reply-until header")
            by_handler = [reply for reply in question.replies if reply in handled]
            if len(by_handler) != (request.topic == FOR_ALL):
                raise Violation(f"request {request.revision}: the handler replied {by_handler}")
            if request.log_index not in entries:
                continue
            for reply, offer in question.replies.items():
                if offer.actor is None:  # other checkpoints that carried it were fenced
                    valid = [at for at in positions[reply] if at.log_index == handled.get(reply)]
                    positions[reply] = valid[:1]
            due_ms = entries[request.log_index].steady_ms + question.within_ms
            winner = _check_replies(request.revision, question, positions, due_ms)
            _check_fetches(request.revision, question, winner, due_ms, entries)
            ends[request.revision] = due_ms + KEPT_MS
        self._check_cleanup(ends, entries[max(entries)].steady_ms)

    def _check_cleanup(self, ends_ms: dict[int, int], now_ms: int) -> None:
        """Check that expired requests are gone, and that the totals count exactly the others."""
        node = self.world.final_node()
        execute = node.machine.connection.execute
        rows: list[Any] = execute(
            "SELECT id, coalesce(length(reply), 0) FROM reply_waits"
        ).fetchall()
        totals = execute("SELECT requests, bytes FROM reply_totals").get
        if totals != (len(rows), sum(size for _, size in rows)):
            raise Violation(f"the totals {totals} do not match the {len(rows)} stored requests")
        overdue = [row for row, _ in rows if ends_ms.get(row, now_ms) + 1_000 < now_ms]
        if overdue and self.health.has_lasted(1.0):
            raise Violation(f"requests {overdue[:10]} are stored after they expired")


def _check_replies(
    request: int, question: RequestRecord, positions: dict[bytes, list[LogPosition]], due_ms: int
) -> bytes | None:
    """Check that exactly the first reply in time was accepted, and return it."""
    in_time = [
        (position, reply)
        for reply in question.replies
        for position in positions[reply]
        if position.steady_ms <= due_ms
    ]
    winner = min(in_time)[1] if in_time else None
    for reply, offer in question.replies.items():
        if offer.is_accepted and reply != winner:
            reason = "after its deadline" if winner is None else f"after {winner!r}"
            raise Violation(f"request {request}: {reply!r} was accepted {reason}")
        if offer.is_accepted is False and reply == winner:
            raise Violation(f"request {request}: the first reply in time was refused")
    return winner


def _check_fetches(
    request: int,
    question: RequestRecord,
    winner: bytes | None,
    due_ms: int,
    entries: dict[int, CommittedEntry],
) -> None:
    """Check that every waiter got the accepted reply, or None if there is none any more."""
    for reply, _, ended_index in question.fetches:
        if reply is None:
            first_index = min(fetch.began_index for fetch in question.fetches)
            if first_index not in entries or ended_index not in entries:
                continue
            first_ms, ended_ms = entries[first_index].steady_ms, entries[ended_index].steady_ms
            if winner is None and ended_ms <= due_ms:
                raise Violation(f"request {request}: a waiter got None before the deadline")
            if winner is not None and ended_ms <= min(due_ms, first_ms) + KEPT_MS:
                raise Violation(f"request {request}: {winner!r} was accepted, a waiter got None")
            continue
        if reply.payload != winner:
            raise Violation(f"request {request}: a waiter got {reply.payload!r}, not {winner!r}")
        actor = question.replies[reply.payload].actor
        metadata = {"content_type": reply.content_type, "headers": reply.headers}
        if metadata != _metadata(reply.payload) or not (reply.actor or "").endswith(actor or ""):
            raise Violation(f"request {request}: the reply has wrong metadata: {reply}")


def _is_request(event: Event) -> bool:
    return event.topic.startswith("questions.") and event.payload != b"plain"


def _metadata(reply: bytes) -> Any:
    return {"content_type": "text/plain", "headers": {"number": reply[7:-1].decode()}}


class Requester(LoopingClient[Requests]):
    """Sends requests, and waits for the replies in every documented way."""

    async def operate(self, client: TrioClient) -> None:
        workload, random = self.workload, self.random
        payload = f"{self.number}.{len(workload.records)}".encode()
        question = workload.records[payload] = RequestRecord(random.choice(WITHIN_MS))
        topic = random.choice((FOR_CLIENTS, FOR_CLIENTS, FOR_ALL, FOR_ALL, IGNORED))
        # `kind` selects how to send and wait. The value 1.0 stands for the one late fetch.
        key, kind = f"question/{random.randrange(4)}", random.random()
        if topic == IGNORED:
            question.within_ms = min(question.within_ms, 300)
        if workload.wants_late_fetch and trio.current_time() < 4.0:
            topic, question.within_ms, kind = FOR_CLIENTS, 1_000, 1.0
        if kind < 0.05:
            await self.call(
                "publish an event that is not a request", client.publish(IGNORED, "plain")
            )
        elif kind < 0.5:
            message_id = payload.decode() if kind < 0.25 else None
            for _ in range(2 if message_id else 1):
                waiting = client.emit_and_wait(
                    topic,
                    payload,
                    key=key,
                    message_id=message_id,
                    timeout=as_duration(question.within_ms),
                )
                await self._fetch(question, f"request {payload.decode()}", waiting)
        else:
            request = client.emit(
                topic, payload, key=key, reply_within=as_duration(question.within_ms)
            )
            response = await self.call(f"emit {payload.decode()}", request)
            if not response.is_ok:
                return
            if kind == 1.0:
                workload.wants_late_fetch = False
                workload.late_fetches += 1
                self.world.site.nursery.start_soon(self._fetch_late, question, response.result)
            elif topic == IGNORED and kind < 0.85:
                await self._wait_at_the_deadline(response.result)
            elif kind < 0.7:
                await self._fetch_once(question, response.result)
            else:
                async with trio.open_nursery() as nursery:
                    for _ in range(3):
                        nursery.start_soon(self._wait, question, response.result)

    def _connect(self, number: int) -> AbstractAsyncContextManager[TrioClient]:
        """Open a client that prefers one of two members, so that waiters often share a node."""
        names = [machine.name for machine in self.world.members()[:2]] or self.world.names
        return self.world.open_client(number, self.random, first=self.random.choice(names))

    async def _fetch(
        self, question: RequestRecord, what: str, waiting: Awaitable[Any]
    ) -> RequestResult:
        invariants = self.world.observer.invariants
        began = invariants.committed_index
        response = await self.call(what, waiting)
        if response.is_ok:
            question.fetches.append(Fetch(response.result, began, invariants.committed_index))
        return response

    async def _wait(
        self, question: RequestRecord, request: int, *, keep: bool = True
    ) -> RequestResult:
        """Wait for the reply on a new connection; a healthy cluster must not delay it."""
        began_s = trio.current_time()
        async with self._connect(self.number) as client:
            waiting = client.reply(request, keep=keep)
            response = await self._fetch(question, f"wait for {request}", waiting)
            decided_s = min(question.accepted_s, began_s + question.within_ms / 1000)
            late_s = trio.current_time() - max(began_s, decided_s)
            if self.workload.health.since_s <= began_s and late_s > PROMPT_S:
                raise Violation(f"request {request}: a waiter was woken {late_s:.1f} s late")
            await trio.sleep(FORGET_S)
        return response

    async def _fetch_once(self, question: RequestRecord, request: int) -> None:
        """Check that only the requester can fetch or discard the reply, and only once."""
        async with self._connect(OTHER_CLIENT) as client:
            stolen = await self.call(f"another client waits for {request}", client.reply(request))
            if stolen.result is not None:
                raise Violation(f"request {request}: another client fetched the reply")
            await self.call(f"and discards {request}", client.request("reply.forget", [request]))
        if (await self._wait(question, request, keep=False)).result is not None:
            await self._expect_gone(request, "after it was fetched", FORGET_S + PROMPT_S)

    async def _wait_at_the_deadline(self, request: int) -> None:
        """Check that the leader does not report a request as expired while a reply still counts.

        This commits an entry in the last valid millisecond, which no remote client can time.
        """
        leader = self.world.leader()
        if leader is None or (node := leader.node) is None or node.server is None:
            return
        if (stored := replies.find(node.machine.connection, request)) is None:
            return
        left_ms = stored.due_ms - leader.core.clock.steady_now(trio.current_time())
        with trio.move_on_after(1):
            await trio.sleep(max(0, left_ms) / 1000)
            if leader.node is node and leader.is_up:
                await node.client.propose("reply.expire", [0])
        if leader.node is node and leader.has_core and node.machine.steady_ms == stored.due_ms:
            is_stored = replies.find(node.machine.connection, request) is not None
            if is_stored and await node.server.replies.wait(request, stored.requester, 0) == []:
                raise Violation(f"request {request} has expired while a reply still counts")

    async def _fetch_late(self, question: RequestRecord, request: int) -> None:
        """Check that a reply stays for fifteen seconds, and no longer."""
        entry = committed_entries(self.world).get(self.world.archive.events[request - 1].log_index)
        if entry is not None:
            end_ms = entry.steady_ms + question.within_ms + KEPT_MS
            await self._wait_for_clock(end_ms - 750)
            await self._wait(question, request)
            await self.workload.health.wait()
            await self._wait_for_clock(end_ms + 500)
            await self._expect_gone(request, "after it expired", 0)
        self.workload.late_fetches -= 1

    async def _expect_gone(self, request: int, when: str, healthy_s: float) -> None:
        if not self.workload.health.has_lasted(healthy_s):
            return
        async with self._connect(self.number) as client:
            again = await self.call(f"wait for {request} again", client.reply(request))
        if again.result is not None and self.workload.health.has_lasted(healthy_s):
            raise Violation(f"request {request}: the reply is still there {when}")

    async def _wait_for_clock(self, steady_ms: int) -> None:
        while True:
            leader = self.world.leader()
            if (
                leader is not None
                and leader.core.clock.steady_now(trio.current_time()) >= steady_ms
            ):
                return
            await trio.sleep(0.25)


class Responder(FollowingClient[Requests]):
    """Replies to requests at once or close to their deadline, and to some of them twice."""

    def __init__(self, world: Environment, number: int, random: Random, workload: Requests) -> None:
        super().__init__(world, number, random, workload)
        self.seen: list[int] = []

    async def run(self) -> None:
        async with (
            self.world.open_client(self.number, self.random) as self._client,
            trio.open_nursery() as self._nursery,
        ):
            await super().run()

    def subscribe(self, client: TrioClient) -> Subscription:
        return client.requests("questions.*", self.newest + 1)

    async def on_event(self, event: Event, before: int) -> None:
        self.seen.append(event.revision)
        if event.topic != IGNORED:
            for _ in range(self.random.choice((1, 1, 2))):
                self._nursery.start_soon(self._respond, event)

    async def _respond(self, request: Event) -> None:
        random, world = self.random, self.world
        question = self.workload.records[request.payload]
        due_s = world.archive.seen_s[request.revision - 1] + question.within_ms / 1000
        if question.within_ms < 1_000 and random.random() < 0.8:
            round_trip_s = 4 * sum(world.options.latency_s)
            aim_s = due_s + random.uniform(-round_trip_s, 0.003)
            await trio.sleep(max(0.0, aim_s - world.time_s()))
        else:
            await trio.sleep(random.random() * 0.3)
        reply = self.workload.record_reply(request, f"client-{self.number}")
        try:
            is_accepted = await self._client.respond(
                request.revision,
                reply,
                timeout=as_duration(random.choice(TIMEOUTS_MS)),
                **_metadata(reply),
            )
        except TremulaError as error:
            world.record(f"client-{self.number}", f"{reply.decode()}: {error.code}")
            return
        question.replies[reply].is_accepted = is_accepted
        if is_accepted:
            question.accepted_s = trio.current_time()
