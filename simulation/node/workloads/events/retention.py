"""Retention by age and by count, while readers still need the events.

A protected group holds back retention for one topic, and nothing protects the other. A subscriber
that retention overtakes gets `Compacted` and misses nothing else. Queries return what is retained,
and a removed event never reappears. A rule removes no event that it must keep.

Retention must keep the events that a *protected* consumer group has not completed. The group's
*floor* is the revision up to which it has completed everything. The checks compare each node's log
with the run's *archive*, which has every event that was ever applied.
"""

from collections.abc import Iterable, Sequence
from random import Random
from typing import NamedTuple

import trio

from cluster.core.machine import state
from cluster.core.node.node import Node
from pubsub.wall_clock import newest_wall_ms
from simulation.node.environment import Environment
from simulation.node.workloads import Workload
from simulation.node.workloads.clients import FollowingClient, LoopingClient
from simulation.node.workloads.events import consumers
from simulation.node.workloads.events.consumers import Consumers
from simulation.node.workloads.events.retention_cap import check_cap
from simulation.node.workloads.handler_checks import floor_of, log_of
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.client.api.events.subscription import Subscription
from tremula.errors import TremulaError
from tremula.events.event import Event
from tremula.values.units import as_duration

HELD, FREE = TOPICS = ["kept.held", "kept.free"]
PATTERN = "kept.*"
NUMBER = 60  # first client number of the group
NUMBER_FROM = 670  # each client number identifies a simulated host
MEMBERS = 2
READERS = 2
FOLLOWERS = 2
AGES_MS = [300, 1_000, 3_000]
COUNTS = [1, 5, 20]
BATCH_MAX = 4
CREDITS = 4
STALL_PROBABILITY = 0.03
BACK_MAX = 60  # a query starts at most this many revisions back
CHECK_EVERY_S = 0.5
RETRY_S = 0.2


class ModelRetentionRule(NamedTuple):
    """A retention rule."""

    pattern: str
    topics: Sequence[str]
    max_age_ms: int | None
    max_events: int | None

    @property
    def is_held(self) -> bool:
        """Whether it waits for the protected group."""
        return HELD in self.topics

    def removable(self, events: Iterable[Event], node: Node) -> list[Event]:
        """Return the events that the rule may remove, from a node's full or remaining log."""
        mine = [event for event in events if event.topic in self.topics]
        kept_max = len(mine) if self.max_events is None else self.max_events
        since_ms = -1
        if self.max_age_ms is not None:
            machine = node.machine
            since_ms = newest_wall_ms(machine.connection, machine.steady_ms - self.max_age_ms)
        by_count = mine[: max(len(mine) - kept_max, 0)]
        return by_count + [e for e in mine[len(by_count) :] if e.wall_ms <= since_ms]


class Retention(Workload):
    """The rules, a protected group, and other readers of the same topics."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random)
        draw = random.choice([consumers.partitioned, consumers.competing])
        plan = draw(random, "retained", NUMBER)
        self.group = Consumers(world, random, plan, HELD, members=MEMBERS)
        both = random.random() < 0.3
        chosen = {PATTERN: TOPICS} if both else {HELD: [HELD], FREE: [FREE]}
        self.rules = [self._draw_rule(pattern, topics) for pattern, topics in chosen.items()]
        self.removed: set[int] = set()  # known to be removed, so no new request may return them
        first = NUMBER_FROM + FOLLOWERS
        self.followers = self.create(Follower, range(NUMBER_FROM, first))
        self.readers = self.create(Reader, range(first, first + READERS))
        world.trimmed_topics += TOPICS
        self.tasks += [*self.group.tasks, self._set_rules, self._poll]
        self.tasks += [each.run for each in self.followers] + [each.run for each in self.readers]

    def _draw_rule(self, pattern: str, topics: Sequence[str]) -> ModelRetentionRule:
        random = self.random
        by_age, by_count = random.choice([(True, False), (False, True), (True, True)])
        max_age_ms = random.choice(AGES_MS) if by_age else None
        return ModelRetentionRule(
            pattern, topics, max_age_ms, random.choice(COUNTS) if by_count else None
        )

    def stop(self) -> None:
        self.group.stop()
        for reader in self.readers:
            reader.stopping = True

    def is_done(self) -> bool:
        """Return whether the group, the rules and the subscribers have all caught up."""
        node = self.world.any_node()
        if node is None or not all(reader.stopped for reader in self.readers):
            return False
        newest = max((event.revision for event in self.events()), default=0)
        if not self.group.is_done() or any(f.newest < newest for f in self.followers):
            return False
        floor, kept = floor_of(node, self.group.group), self._retained_events(node)
        for rule in self.rules:
            last = node.machine.revision - 1
            last = min(floor, last) if rule.is_held else last
            if any(event.revision <= last for event in rule.removable(kept.values(), node)):
                return False
        return True

    def events(self, first: int = 1) -> list[Event]:
        """Return all events of these topics from a revision on, including removed ones."""
        return [e for e in self.world.archive.events[first - 1 :] if e.topic in TOPICS]

    def check(self, events: Sequence[Event]) -> None:
        """Compare what the readers saw with the full log."""
        self.group.check(events)
        node = self.world.final_node()
        kept, mine = self._retained_events(node), self.events()
        if reappeared := self.removed & kept.keys():
            raise Violation(f"removed events have reappeared: {sorted(reappeared)[:10]}")
        for follower in self.followers:
            follower.check(mine, kept)
        check_cap(node.machine, node.name, self.random)

    # --- retained events ---

    def _retained_events(self, node: Node) -> dict[int, Event]:
        return {event.revision: event for event in log_of(node) if event.topic in TOPICS}

    async def _poll(self) -> None:
        """Check regularly that no node has removed an event that it must keep."""
        while True:
            await trio.sleep(CHECK_EVERY_S)
            node = self.world.any_node()
            if node is not None and not _has_lost_a_transaction(node):
                self._check_node(node)

    def _check_node(self, node: Node) -> None:
        """Check the rules against one node's log and group, between two ticks."""
        floor, kept = floor_of(node, self.group.group), self._retained_events(node)
        newest = node.machine.revision
        applied = [event for event in self.events() if event.revision <= newest]
        for rule in self.rules:
            removable = {event.revision for event in rule.removable(applied, node)}
            for event in applied:
                if event.topic not in rule.topics or event.revision in kept:
                    continue
                if rule.is_held and event.revision > floor:
                    raise Violation(f"retention removed {event}, the group's floor is {floor}")
                if event.revision not in removable:
                    raise Violation(f"retention removed {event}, and {rule} keeps it")
                self.removed.add(event.revision)

    async def _set_rules(self) -> None:
        """Set the rules as soon as the group exists, retrying until that succeeds."""
        remaining = [[rule.pattern, rule.max_age_ms, rule.max_events] for rule in self.rules]
        async with self.world.open_client(NUMBER_FROM + 9, self.random) as client:
            while remaining:
                await trio.sleep(RETRY_S)
                if self.group.is_defined:
                    try:
                        await client.request("retention.set", remaining[0])
                        del remaining[0]
                    except TremulaError as error:
                        self.world.record("operator", f"keep {remaining[0]}: {error.code}")


def _has_lost_a_transaction(node: Node) -> bool:
    """Return whether the node's disk has just refused a transaction.

    Its tables are then older than its applied index, and it exits as soon as it notices.
    """
    connection, applied = node.machine.connection, node.machine.applied_index
    return not connection.in_transaction and state.load(connection).applied_index < applied


class Follower(FollowingClient[Retention]):
    """A slow subscriber of the topics, on unreliable links."""

    def __init__(
        self, world: Environment, number: int, random: Random, workload: Retention
    ) -> None:
        super().__init__(world, number, random, workload)
        self.seen: list[Event] = []
        self._missed: list[range] = []  # revisions reported as partly compacted

    def subscribe(self, client: TrioClient) -> Subscription:
        return client.subscribe(PATTERN, self.newest + 1, credits=CREDITS)

    async def on_event(self, event: Event, before: int) -> None:
        self.seen.append(event)
        if self.random.random() < STALL_PROBABILITY:
            await trio.sleep(self.random.random() * 2.0)

    def on_compacted(self, first_revision: int) -> None:
        self.record(f"missed {self.newest + 1}-{first_revision - 1}")
        if first_revision <= self.newest + 1:
            raise Violation(f"a follower at {self.newest} must resume at {first_revision}")
        self._missed.append(range(self.newest + 1, first_revision))
        super().on_compacted(first_revision)

    def check(self, events: Sequence[Event], kept: dict[int, Event]) -> None:
        """Check that it saw every event outside the reported gaps, and that the gaps are real."""
        reported = {revision for missed in self._missed for revision in missed}
        wanted = [e for e in events if e.revision <= self.newest and e.revision not in reported]
        if self.seen != wanted:
            unexpected = [event for event in self.seen if event not in events]
            unseen = [event for event in wanted if event not in self.seen]
            raise Violation(f"a follower missed {unseen[:5]}, and saw {unexpected[:5]} instead")
        removed = {event.revision for event in events} - kept.keys()
        if false_gaps := [missed for missed in self._missed if missed[-1] not in removed]:
            raise Violation(
                f"a follower got Compacted for gaps that do not exist: {false_gaps[:5]}"
            )


class Reader(LoopingClient[Retention]):
    """Publishes to the unprotected topic, and queries past events."""

    async def operate(self, client: TrioClient) -> None:
        random, newest = self.random, len(self.world.archive.events)
        first = random.randint(max(newest - BACK_MAX, 1), max(newest, 1))
        last = random.randint(first, max(newest, first))
        await random.choice([self._publish, self._get, self._query, self._page])(
            client, first, last
        )

    async def _publish(self, client: TrioClient, first: int, last: int) -> None:
        items = [[FREE, None, b""]] * self.random.randint(1, BATCH_MAX)
        request = client.publish_batch(items, timeout=as_duration(self.timeout_ms()))
        await self.call(f"publish {len(items)} to {FREE}", request)

    async def _get(self, client: TrioClient, first: int, last: int) -> None:
        """Read one event by its revision."""
        wanted = self.workload.events(first)[:1]
        if wanted:
            gone = set(self.workload.removed)
            request = client.event(wanted[0].revision, timeout=as_duration(self.timeout_ms()))
            response = await self.call(f"event {wanted[0].revision}", request)
            if response.is_ok:
                self._check_result(
                    wanted, [] if response.result is None else [response.result], gone
                )

    async def _query(self, client: TrioClient, first: int, last: int) -> None:
        """Query all events between two revisions, in pages."""
        descending, limit = self.random.random() < 0.5, self.random.choice([2, 10, 100])
        wanted = [e for e in self.workload.events(first) if e.revision <= last]
        gone, found, cursor = set(self.workload.removed), list[Event](), None
        while True:
            request = client.query_events(
                pattern=PATTERN, from_revision=first, to_revision=last, cursor=cursor,
                limit=limit, descending=descending, timeout=as_duration(self.timeout_ms()),
            )  # fmt: skip
            response = await self.call(f"query {first}-{last} at {cursor}", request)
            if not response.is_ok:
                return
            found += response.result.events
            cursor = response.result.cursor
            if cursor is None:
                break
        self._check_result(wanted, found[::-1] if descending else found, gone)

    async def _page(self, client: TrioClient, first: int, last: int) -> None:
        """Read a part of the log, which must have no gaps."""
        gone = set(self.workload.removed)
        request = client.read_events(
            first,
            pattern=PATTERN,
            limit=self.random.choice([5, 50]),
            timeout=as_duration(self.timeout_ms()),
        )
        response = await self.call(f"read from {first}", request)
        if response.is_ok:
            found, following, _ = response.result
            wanted = [e for e in self.workload.events(first) if e.revision < following]
            if found != wanted:
                raise Violation(f"a read from {first} returned {found}, expected {wanted}")
            self._check_result(wanted, found, gone)

    def _check_result(self, wanted: list[Event], found: list[Event], gone: set[int]) -> None:
        """Check a result. `gone` are the events known to be removed when the request began."""
        returned = {event.revision for event in found}
        if [event for event in wanted if event.revision in returned] != found:
            raise Violation(f"a query returned {found} out of {wanted}")
        if reappeared := returned & gone:
            raise Violation(f"a query found the removed events {sorted(reappeared)}")
        self.workload.removed.update(
            event.revision for event in wanted if event.revision not in returned
        )
