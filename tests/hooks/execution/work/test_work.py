"""The hook service's pure logic against real consumer groups, under random schedules."""

import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import pytest

from hooks.execution.events.partition import Item
from hooks.execution.events.states import ItemState
from hooks.execution.work.handler_work import HandlerWork
from hooks.execution.work.progress import HandlerProgress
from pubsub import group_reads, groups, log
from pubsub.consumer_groups import checkpoint as checkpoints
from pubsub.consumer_groups import membership
from tests.hooks.workbench import TIGHT_LIMITS, definition
from tests.pubsub.small_machine import SmallMachine
from tests.tiers import seeds
from tremula.groups.assignment import partition_of
from tremula.runtime.api.delivery import to_delivery
from tremula.runtime.calls.outcomes import Failed, Succeeded
from tremula.values.rejection import Rejection

GROUP = "hook.h"
PARTITIONS = 4
LIMITS = TIGHT_LIMITS
FAILURE = Failed("planned")
STEPS = 300


class Member:
    """One member's pure logic, stepped by the test."""

    def __init__(
        self, machine: SmallMachine, name: str, now_ms: int, keys: Mapping[str, object]
    ) -> None:
        handler = definition(
            **{"pattern": "orders.*", "concurrency": 3, "partitions": PARTITIONS, **keys}
        )
        self.machine = machine
        self.name = name
        self.work = HandlerWork(handler, LIMITS, 1 << 20)
        self.progress = HandlerProgress(self.work, LIMITS, now_ms)
        self.running: list[tuple[Sequence[Item], int]] = []  # with the token of their partition

    def assign(self) -> None:
        owned = [
            each
            for each in group_reads.assignments(self.machine.connection, self.name)
            if each.group == GROUP
        ]

        def completed(partition: int) -> Sequence[int]:
            return group_reads.completions(self.machine.connection, GROUP, partition)

        stopped = self.work.assign(owned, completed)
        for items, _ in list(self.running):
            if any(item in stopped for item in items):
                self.stop(items)

    def stop(self, items: Sequence[Item]) -> None:
        self.running = [pair for pair in self.running if pair[0] is not items]
        self.work.cancel(items)

    def read(self) -> None:
        self.work.unpark()
        if self.work.can_read(self.machine.revision):
            events = log.read(
                self.machine.connection, self.work.position + 1, LIMITS.read_events_max, 1 << 20
            )
            assert isinstance(events, list)
            for event in events:
                if event.topic.startswith("orders."):
                    self.work.offer(to_delivery(event))
            self.work.advance(events[-1].revision)


class Schedule:
    """A random schedule in which members join, leave, are partitioned and return.

    All choices come from one seed. After each step, no floor may pass an unhandled event and the
    number of events in flight must be bounded. At the end the remaining members finish everything.
    """

    def __init__(self, seed: int, reads_ahead: bool, **keys: object) -> None:
        self.reads_ahead = reads_ahead
        self.random = random.Random(seed)
        self.machine = SmallMachine()
        self.machine.do(groups.define, GROUP, "orders.*", PARTITIONS, "earliest", 0)
        self.now_ms = 0
        self.max_attempts = 1 + self.random.randrange(3)
        self.keys = {"max_attempts": self.max_attempts, **keys}
        self.coalesces = not {"debounce", "throttle"}.isdisjoint(keys)
        self.members: dict[str, Member] = {}
        self.published: dict[int, str] = {}  # revision -> key
        self.handled: set[int] = set()  # succeeded or out of retries
        self.completed: set[int] = set()  # the handled revisions that were checkpointed
        self.begun: dict[tuple[str, int], int] = {}  # per key and token, the last revision begun
        self.replayed = False

    def run(self) -> None:
        steps: list[tuple[int, Callable[[], None]]] = [
            (6, self.publish),
            (1, self.publish_something_else),
            (2, self.join),
            (1, self.leave),
            (30, self.run_iteration),
            (10, self.end),
            (6, self.wait),
            (6, self.send),
            (8, self.respond),
            (2, self.refuse),
            (2, self.lose_lease),
            (5, self.toggle_extra_member),
            (self.random.random() < 0.3, self.seek_back),
        ]
        weights = [weight * self.random.random() for weight, _ in steps]  # vary the mix by seed
        self.join()
        for _ in range(STEPS):
            ((_, step),) = self.random.choices(steps, weights)
            step()
            self.check()
        self.finish()

    def publish(self) -> None:
        keys = self.random.choices("klmnopq", k=self.random.randint(1, 12))
        first = self.machine.publish(*keys)
        self.published |= {first + offset: key for offset, key in enumerate(keys)}

    def publish_something_else(self) -> None:
        self.machine.publish("k", topic="billing.paid")

    def join(self) -> None:
        """Add a member, or restart a killed one under the same name."""
        name = self.random.choice("abc")
        self.machine.do(membership.join, GROUP, name, 10_000)
        self.members[name] = Member(self.machine, name, self.now_ms, self.keys)
        if not self.reads_ahead:
            self.members[name].work.buffer.waiting_max = 0
        self.members[name].assign()

    def leave(self) -> None:
        """Remove a member without notifying it."""
        self.machine.do(membership.leave, self.random.choice("abc"))

    def run_iteration(self) -> None:
        """Run one iteration of the service loop."""
        member = self._random_member()
        if self.random.random() < 0.8:
            member.assign()
        member.read()
        member.work.wake(self.now_ms)
        self._start(member)

    def end(self) -> None:
        member = self._random_member()
        self.random.shuffle(member.running)
        for items, _ in member.running[: self.random.randint(1, 3)]:
            self._end(member, items, fails=self.random.random() < 0.3)

    def wait(self) -> None:
        self.now_ms += self.random.choice([10, 300, 6000])

    def send(self) -> None:
        """Send a checkpoint. Other steps may run before its response arrives."""
        self._build(self._random_member(), flush=self.random.random() < 0.2)

    def respond(self) -> None:
        member = self._random_member()
        if member.progress.in_flight:
            self._respond(member)

    def refuse(self) -> None:
        """Reject the pending checkpoint, as when the dead letter queue is full."""
        member = self._random_member()
        if member.progress.in_flight:
            member.progress.on_refused()

    def lose_lease(self) -> None:
        """Cancel a member's attempts, as when it has no leader. It resumes later."""
        member = self._random_member()
        for items, _ in list(member.running):
            member.stop(items)

    def toggle_extra_member(self) -> None:
        """Add or remove an extra member, which starts or cancels the release of partitions."""
        if self.random.random() < 0.5:
            self.machine.do(membership.join, GROUP, "visitor", 10_000)
        else:
            self.machine.do(membership.leave, "visitor")

    def seek_back(self) -> None:
        """Seek back to replay the most recent events."""
        floor = self._describe_group()["floor"]
        floor = self.machine.do(groups.seek, GROUP, max(1, floor + 1 - self.random.randint(0, 20)))
        self.completed = {revision for revision in self.completed if revision <= floor}
        self.replayed = True

    def check(self) -> None:
        done: dict[int, set[int]] = {}
        floors: dict[int, int] = {}
        for partition in self._describe_group()["partitions"]:
            number = partition["partition"]
            done[number] = {*group_reads.completions(self.machine.connection, GROUP, number)}
            floors[number] = partition["floor"]
        for revision, key in self.published.items():
            number = partition_of(key, PARTITIONS)
            if revision <= floors[number] or revision in done[number]:
                assert revision in self.handled or self._has_newer(revision)
        for member in self.members.values():
            work = member.work
            assert work.running == len(member.running) <= 3
            bound = LIMITS.unsettled_events_max
            if self.coalesces or "batch_max" in self.keys:
                bound = 2 * bound + LIMITS.read_events_max
            assert len(work.finished) <= bound + 3
            for held in work.partitions.values():
                assert held.unfinished == sum(len(key.events) for key in held.queues.values())
            if self.reads_ahead:
                continue  # its limit is far above the number of events here
            for held in work.partitions.values():
                assert held.unfinished <= LIMITS.partition_events_max
                assert (
                    len(held.completed_above)
                    <= LIMITS.completed_ahead_max + LIMITS.unsettled_events_max + 8
                )
            reading = [p.unfinished for p in work.partitions.values() if p.reading]
            assert sum(reading) <= LIMITS.handler_events_max + LIMITS.partition_events_max

    def finish(self) -> None:
        """Stop injecting faults, and check that the remaining members handle everything."""
        self.machine.do(membership.leave, "visitor")
        while not self._live_members():
            self.join()
        for _ in range(1_000):
            self.now_ms += 10_000
            for member in self.members.values():
                if member.progress.in_flight:
                    self._respond(member)
                member.assign()
                member.read()
                member.work.wake(self.now_ms)
                self._start(member)
                for items, _ in list(member.running):
                    self._end(member, items, fails=False)
                if self._build(member):
                    self._respond(member)
            if self._describe_group()["floor"] >= self.machine.revision:
                break
        else:
            pytest.fail(f"stuck at {self._describe_group()['floor']} of {self.machine.revision}")
        self.check()
        newest = {key: revision for revision, key in sorted(self.published.items())}
        assert set(newest.values()) <= self.handled, "the newest of a key was lost"
        described = self._describe_group()
        if not self.replayed:
            assert described["completed"] + described["dead"] == len(self.published)

    def _describe_group(self) -> dict[str, Any]:
        described = group_reads.describe(self.machine.connection, GROUP)
        assert described is not None
        return {**described, "floor": min(p["floor"] for p in described["partitions"])}

    def _live_members(self) -> list[str]:
        members = [row["member"] for row in self._describe_group()["members"]]
        return [name for name in members if name in self.members]

    def _random_member(self) -> Member:
        return self.random.choice(list(self.members.values()))

    def _start(self, member: Member) -> None:
        while items := member.work.take(self.now_ms):
            token = items[0].partition.token
            member.running.append((items, token))
            revisions = [item.revision for item in items]
            assert revisions == sorted(set(revisions))
            assert len({item.partition.number for item in items}) == 1
            for item in items:
                self._begin(member, item, token, revisions)

    def _begin(self, member: Member, item: Item, token: int, together: Sequence[int]) -> None:
        # Each key runs in order under one owner; a retry starts the same revision again.
        last = self.begun.get((item.key, token), 0)
        if len(together) == 1 and not item.alone:  # a failed batch restarts from its first event
            assert item.revision >= last
        assert (
            item.revision <= last
            or last == 0
            or last in self.handled
            or last in together
            or self._has_newer(last)
        )
        keys = [
            {each.key for each in items}
            for items, _ in member.running
            if items[0].state is ItemState.RUNNING
        ]
        assert sum(item.key in each for each in keys) == 1, "one key twice at once"
        self.begun[item.key, token] = item.revision
        if self._is_current(member, item.partition.number, token):
            assert item.revision not in self.completed, "a completed event ran again"
            for name in self._live_members():
                for others, _ in self.members[name].running:
                    for other in others:
                        assert other.revision in together or other.key != item.key, "two owners"

    def _has_newer(self, revision: int) -> bool:
        """Return whether an event may have been coalesced."""
        key = self.published[revision]
        return self.coalesces and any(
            newer > revision and other == key for newer, other in self.published.items()
        )

    def _build(self, member: Member, *, flush: bool = False) -> bool:
        checkpoint = member.progress.build(self.now_ms, flush=flush)
        if checkpoint is None:
            return False
        for number, _, floor, done, release, _, _ in checkpoint.rows:
            held = member.work.partitions[number]  # type: ignore[index]
            if release:
                assert held.releasing
                assert all(item.included for item in held.open.values()), "released unfinished"
            assert set(done).isdisjoint(range(floor + 1))  # type: ignore[call-overload, operator]
        return True

    def _is_current(self, member: Member, partition: int, token: int) -> bool:
        owned = group_reads.assignments(self.machine.connection, member.name)
        return any((row.partition, row.token) == (partition, token) for row in owned)

    def _end(self, member: Member, items: Sequence[Item], fails: bool) -> None:
        member.running = [pair for pair in member.running if pair[0] is not items]
        for item in items:
            is_over = len(items) == 1 and item.attempt >= self.max_attempts
            if item.state is ItemState.RUNNING and (not fails or is_over):
                self.handled.add(item.revision)
        member.work.end(items, FAILURE if fails else Succeeded(), self.now_ms, 0.5)

    def _respond(self, member: Member) -> None:
        checkpoint = member.progress.in_flight
        assert checkpoint is not None
        result: Any = self.machine.do(
            checkpoints.checkpoint, GROUP, member.name, checkpoint.rows, checkpoint.effects
        )
        if isinstance(result, Rejection):
            assert result.code == "fenced"
            member.assign()
            member.progress.on_refused()
        else:
            self.completed |= {item.revision for item in checkpoint.items}
            member.progress.on_confirmed(len(result))
            member.assign()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(100, in_ci=20))
@pytest.mark.parametrize("reads_ahead", [True, False])
def test_a_random_schedule_loses_nothing_and_keeps_the_order(seed: int, reads_ahead: bool) -> None:
    """Under any schedule, floors are correct, keys stay in order and every event is handled."""
    Schedule(seed, reads_ahead).run()


SHAPES: list[dict[str, object]] = [
    {"debounce": "400ms", "debounce_max": "1s"},
    {"throttle": "700ms"},
    {"batch_max": 4, "batch_wait": "300ms"},
    {"batch_max": 3, "rate_per_key": "20/m"},
    {"rate": "2/s", "breaker_failures": 2, "breaker_open": "1s"},
    {"debounce": "100ms", "rate_per_key": "1/s", "breaker_failures": 1},
]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(16, in_ci=4))
@pytest.mark.parametrize("shape", SHAPES, ids=lambda shape: ",".join(shape))
@pytest.mark.parametrize("reads_ahead", [True, False])
def test_shaping_keeps_the_delivery_guarantees(
    seed: int, shape: dict[str, object], reads_ahead: bool
) -> None:
    """With any shaping option, keys stay in order and the newest event of each is handled."""
    Schedule(seed, reads_ahead, **shape).run()
