"""Replays of ranges, and redrives of dead letters.

Two groups read one topic while operators start and cancel replays and redrive dead letters. The log
has one record for each replayed or redriven event. The addressed group completes it once, like any
event, and sees that it is a repetition. The other group never receives it.

A *replay* delivers a range of past events to one group again, and a *redrive* does so for dead
letters. A record's data starts with the group and the original revision. In the record of a
redrive, item 4 counts how often that event has been redriven.

`ReplayOperator` sends the requests. Each `ReplayedGroup` checks its deliveries as they
arrive. At the end, `Replays.check` compares the requests with the cluster's list of replays, and
that list with the records in the log.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, NamedTuple

import trio

from pubsub.consumer_groups import replays
from simulation.history import Outcome
from simulation.node.environment import Environment
from simulation.node.workloads import Workload
from simulation.node.workloads.clients import LoopingClient
from simulation.node.workloads.events import consumers
from simulation.node.workloads.events.consumers import Consumers
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.client.api.groups.delivery import Delivery
from tremula.events.event import Event, GroupData, RedriveData, ReplayData
from tremula.values.units import as_duration

TOPIC = "work.again"
REPLAYED = "hooks.group.event_replayed"
REDRIVEN = "hooks.group.event_redriven"
MEMBERS = 2
OPERATORS = 2
NUMBERS = (30, 40)  # the offset of each group's client numbers
OPERATORS_FROM = 650
REPLAYS_MAX = 8
BEFORE_MAX = 60  # a replay starts at most this many revisions back
RANGE_MAX = 30  # and ends at most this many later, if it has an end
RATES = [None, None, 20]
PAUSE_S = 0.3


class ExpectedDelivery(NamedTuple):
    """The event that a group receives at some revision."""

    original: int
    is_redelivery: bool
    redrives: int


class ReplayedGroup(Consumers):
    """One of the groups."""

    dead_letter_probability = 0.15

    def __init__(self, world: Environment, random: Random, number: int) -> None:
        draw = random.choice([consumers.partitioned, consumers.competing])
        plan = draw(random, f"again.{number}", number)
        super().__init__(world, random, plan, TOPIC, members=MEMBERS)
        self.redriven: dict[int, int] = {}  # new revision by dead letter

    def must_consume(self, event: Event) -> bool:
        if event.topic in (REPLAYED, REDRIVEN):
            return bool(event.data[GroupData.GROUP] == self.group)
        return super().must_consume(event)

    def deliver(self, run: str, delivery: Delivery) -> None:
        """Record a delivery, and check that it is meant for this group."""
        super().deliver(run, delivery)
        record = self.world.archive.events[delivery.revision - 1]
        event = delivery.event
        delivered = ExpectedDelivery(event.revision, delivery.replayed, delivery.redrives)
        if not self.must_consume(record) or delivered != self.expected_delivery(record):
            raise Violation(f"{self.group} received {delivered} for {record}")
        original = self.world.archive.events[event.revision - 1]
        if (event.topic, event.key, event.data) != (TOPIC, original.key, original.data):
            raise Violation(f"{self.group} received {event} for {original}")

    def expected_delivery(self, record: Event) -> ExpectedDelivery:
        """Return the delivery that a record in the log stands for."""
        if record.topic == REPLAYED:
            return ExpectedDelivery(record.data[ReplayData.REVISION], True, 0)
        if record.topic == REDRIVEN:
            return ExpectedDelivery(
                record.data[RedriveData.REVISION], True, record.data[RedriveData.REDRIVES]
            )
        return ExpectedDelivery(record.revision, False, 0)

    def record_redrive(self, pairs: Iterable[Sequence[int]]) -> None:
        """Record the `(dead letter, new revision)` pairs of a redrive."""
        for letter, revision in pairs:
            if letter in self.redriven:
                raise Violation(f"{self.group}: dead letter {letter} was redriven twice")
            self.redriven[letter] = revision

    def check_missing(self, events: Sequence[Event], missing: set[int]) -> None:
        """Check that the missing events were dead letters, each redriven once."""
        if killed := missing - self.dead_lettered:
            raise Violation(f"{self.group}: never completed {sorted(killed)[:10]}")
        gone = (self.expected_delivery(events[revision - 1]) for revision in missing)
        wanted = Counter((letter.original, letter.redrives + 1) for letter in gone)
        records = [
            event for event in events if event.topic == REDRIVEN and self.must_consume(event)
        ]
        found = Counter(
            (record.data[RedriveData.REVISION], record.data[RedriveData.REDRIVES])
            for record in records
        )
        if wanted != found:
            raise Violation(
                f"{self.group}: dead letters lost or doubled by a redrive: "
                f"{list(((wanted - found) + (found - wanted)).items())[:10]}"
            )
        for letter, revision in self.redriven.items():
            of_letter, record = self.expected_delivery(events[letter - 1]), events[revision - 1]
            if (
                letter not in missing
                or record not in records
                or record.data[RedriveData.REVISION] != of_letter.original
            ):
                raise Violation(f"{self.group}: dead letter {letter} was redriven as {record}")


@dataclass(slots=True, eq=False)
class RequestedReplay:
    """A requested replay."""

    group: str
    from_revision: int
    to_revision: int | None
    options: Mapping[str, Any]
    outcome: Outcome = Outcome.OPEN
    id: int = 0
    was_cancelled: bool = False

    def matches_row(self, row: Mapping[str, Any]) -> bool:
        """Return whether a row of the replay listing can belong to this request."""
        return (
            row["group"] == self.group
            and row["from_revision"] == self.from_revision
            and self.to_revision in (None, row["to_revision"])
            and all(row[name] == value for name, value in self.options.items())
        )


class Replays(Workload):
    """Both groups and their operators."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random)
        self.replayed_groups = [
            ReplayedGroup(world, self.fork_random(), number) for number in NUMBERS
        ]
        self.replayed_groups[1].producer.stopping = True  # one producer is enough
        self.replays: list[RequestedReplay] = []
        self.operators = self.create(
            ReplayOperator, range(OPERATORS_FROM, OPERATORS_FROM + OPERATORS)
        )
        self.tasks += [task for group in self.replayed_groups for task in group.tasks]
        self.tasks += [operator.run for operator in self.operators]

    def stop(self) -> None:
        for target in self.replayed_groups:
            target.stop()
        for operator in self.operators:
            operator.stopping = True

    def is_done(self) -> bool:
        """Return whether all replays have ended and the groups have completed their events."""
        return (
            all(operator.stopped for operator in self.operators)
            and all(row["state"] != replays.RUNNING for row in self._rows())
            and all(target.is_done() for target in self.replayed_groups)
        )

    def check(self, events: Sequence[Event]) -> None:
        """Check each group, and that exactly the requested events were replayed."""
        for target in self.replayed_groups:
            target.check(events)
        rows = self._rows()
        self._check_requested(rows)
        wanted = Counter[tuple[str, int]]()
        for row in rows:
            reached = min(row["to_revision"], row["next_revision"] - 1)
            if row["state"] == replays.DONE and reached != row["to_revision"]:
                raise Violation(f"{row} finished before its last revision")
            chosen = [
                (str(row["group"]), event.revision)
                for event in events[row["from_revision"] - 1 : reached]
                if event.topic == TOPIC and row["key"] in (None, event.key)
            ]
            if len(chosen) != row["emitted"]:
                raise Violation(f"{row} should have replayed {chosen}")
            wanted.update(chosen)
        replayed = (event for event in events if event.topic == REPLAYED)
        found = Counter(
            (event.data[ReplayData.GROUP], event.data[ReplayData.REVISION])
            for event in replayed
            if event.data[ReplayData.GROUP] in self._groups
        )
        if wanted != found:
            differences = list(((wanted - found) + (found - wanted)).items())
            raise Violation(f"not replayed once each: {differences[:10]}")

    def _check_requested(self, rows: Sequence[Mapping[str, Any]]) -> None:
        """Check that each acknowledged replay has a row, and that each row has a request."""
        by_id = {row["id"]: row for row in rows}
        unknown = []
        for replay in self.replays:
            if replay.outcome is not Outcome.OK:
                unknown += [replay] if replay.outcome is not Outcome.FAIL else []
                continue
            row = by_id.pop(replay.id, None)
            if row is None or not replay.matches_row(row):
                raise Violation(f"{replay} was started, but the cluster has {row}")
            if replay.was_cancelled and row["state"] != replays.CANCELLED:
                raise Violation(f"{replay} was cancelled, and the cluster has {row}")
        for row in by_id.values():
            matching = next((replay for replay in unknown if replay.matches_row(row)), None)
            if matching is None:
                raise Violation(f"no request accounts for {row}")
            unknown.remove(matching)

    @property
    def _groups(self) -> list[str]:
        """Return the groups of this workload; other workloads replay events too."""
        return [target.group for target in self.replayed_groups]

    def _rows(self) -> list[dict[str, Any]]:
        node = self.world.any_node()
        if node is None:
            return [{"state": replays.RUNNING}]
        rows = replays.listing(node.machine.connection)
        return [row for row in rows if row["group"] in self._groups]


class ReplayOperator(LoopingClient[Replays]):
    """An operator who replays, cancels replays and redrives."""

    async def operate(self, client: TrioClient) -> None:
        await trio.sleep(self.random.random() * PAUSE_S)
        target = self.random.choice(self.workload.replayed_groups)
        if not target.is_defined:
            return
        chance = self.random.random()
        started = [replay for replay in self.workload.replays if replay.id]
        if chance < 0.4 and len(self.workload.replays) < REPLAYS_MAX:
            await self._replay(client, target)
        elif chance < 0.5 and started:
            await self._cancel(client, started[-1])
        else:
            await self._redrive(client, target)

    async def _replay(self, client: TrioClient, target: ReplayedGroup) -> None:
        random, newest = self.random, len(self.world.archive.events)
        first = random.randint(max(newest - BEFORE_MAX, 1), newest)
        last = min(first + random.randint(0, RANGE_MAX), newest)
        options = {
            "key": random.choice([None, None, random.choice(consumers.KEYS)]),
            "rate_per_s": random.choice(RATES),
        }
        replay = RequestedReplay(target.group, first, random.choice([None, last, last]), options)
        self.workload.replays.append(replay)
        args = [replay.group, replay.from_revision, replay.to_revision, options]
        request = client.request("replay.start", args, timeout=as_duration(self.timeout_ms()))
        response = await self.call(f"replay {args}", request)
        replay.outcome = response.outcome
        if response.is_ok:
            replay.id = response.result

    async def _cancel(self, client: TrioClient, replay: RequestedReplay) -> None:
        request = client.request(
            "replay.cancel", [replay.id], timeout=as_duration(self.timeout_ms())
        )
        response = await self.call(f"cancel replay {replay.id}", request)
        if response.is_ok and response.result:
            if replay.was_cancelled:
                raise Violation(f"{replay} was cancelled twice")
            replay.was_cancelled = True

    async def _redrive(self, client: TrioClient, target: ReplayedGroup) -> None:
        group = client.group(target.group)
        found = await self.call(
            "letters", group.dead_letters(timeout=as_duration(self.timeout_ms()))
        )
        letters = [letter["revision"] for letter in found.result or []]
        if letters:
            chosen = self.random.sample(letters, self.random.randint(1, len(letters)))
            request = group.redrive(chosen, timeout=as_duration(self.timeout_ms()))
            response = await self.call(f"redrive {target.group} {chosen}", request)
            target.record_redrive(response.result or [])
