"""Members that hand over partitions, stepped at random against the real state machine.

A member notices a move only when it next reads, and its writes arrive late or twice. Its events are
generated transactions, which conflict, fail and snooze.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from random import Random
from typing import Any

from hooks.execution.events.partition import Item
from hooks.execution.events.survivors import Survivor, Survivors
from hooks.execution.membership.resumption import Resumption
from hooks.execution.work.handover import held_keys
from hooks.limits import DEFAULT_LIMITS
from hooks.replicated import holdings
from pubsub import group_reads
from pubsub.group_state.handovers import Status, checksum_of
from pubsub.group_state.inheritance import inherited
from simulation.node.models import programs
from simulation.node.workloads.handler_checks import check_key_order, check_once
from tests.hooks.execution.transactions.fleet import GROUP, Call, Cluster, Member, finish
from tests.hooks.workbench import TIGHT_LIMITS
from tremula.events.decoded import Event
from tremula.runtime.calls.outcomes import Outcome, Postponed

STEPS = 500
SNOOZE_MS = 700

Ran = tuple[str, int, int, Outcome | None]
"""The key, revision, token and outcome of an attempt."""


class Worker(Member):
    """A member, with the attempts that its worker remembers."""

    def __init__(self, model: Model, policy: dict[str, Any], old: Worker | None) -> None:
        self.model = model
        self.policy = policy
        self.ended: list[Ran] = old.ended if old else []
        self.surviving: dict[Survivor, Ran] = {}
        self._tokens: dict[int, int] = {}  # by revision
        number = next(model.numbers)
        self.identity: int = old.identity if old else number
        name = f"m.{self.identity:020x}-{number}"
        super().__init__(model.cluster, name, model.limits, **policy)
        if model.random.random() < 0.5:
            self.become_quick()
        self._enter(old)

    def _enter(self, old: Worker | None) -> None:
        survivors = Survivors()
        running = old.running() if old else []
        for number, ran in enumerate([*self.ended, *running]):
            key, revision, token, outcome = ran
            survivor = Survivor("h", revision, token, stop=lambda: None)
            if number < len(self.ended):
                survivor.end(outcome)
            else:
                self.surviving[survivor] = ran
            if group_reads.is_completed(self.cluster.connection, GROUP, key, revision):
                survivor.discard()
            survivors.add(key, survivor)
        joining = GROUP, self.name, 600_000, None, self.declaration(Status.SERVING)
        keys = [*map(checksum_of, survivors.by_key)]
        held = self.cluster.do("group.enter", *joining, keys)
        Resumption(survivors={self.work.definition.name: survivors}).adopt(self.work, held, 0)
        self.assign()

    def declaration(self, status: Status) -> list[int]:
        return [*holdings.declaration_of(self.work.definition, status)]

    def declare(self, status: Status) -> None:
        self.cluster.do("group.declare", GROUP, self.name, self.declaration(status), [])

    def running(self) -> list[Ran]:
        own = [
            (
                self.model.keys[call.revision],
                call.revision,
                self._tokens[call.revision],
                call.outcome,
            )
            for call in self.calls
        ]
        return [*self.surviving.values(), *own]

    def assign(self) -> None:
        connection = self.cluster.connection
        self.holdings = holdings.load(connection, GROUP, self.name)
        self.work.inherited = inherited(connection, GROUP)
        completed = partial(group_reads.completions, connection, GROUP)
        stopped = self.work.assign(self.holdings.assignments, completed)
        for item in stopped:
            if item.stop is not None:
                item.stop()
        for call in list(self.calls):
            if any(item in stopped for item in call.items):
                self.end(call, is_stopped=True)

    def read(self) -> None:
        self.assign()
        super().read()

    def start(self) -> None:
        known = len(self.calls)
        super().start()
        started = self.calls[known:]
        self._tokens |= {i.revision: i.partition.token for call in started for i in call.items}
        for call in started:
            item = call.items[0]
            if (survivor := item.survivor) is not None:
                item.survivor = None
                item.stop = survivor.discard
                self.calls.remove(call)
                survivor.report_to(partial(super()._record, [item]))
            else:
                self.model.on_start(call, item.partition.token)

    def _record(self, items: Sequence[Item], outcome: Outcome | None) -> None:
        (item,) = items
        self.ended.append((item.key, item.revision, self._tokens[item.revision], outcome))
        if isinstance(outcome, Postponed):
            self.model.snoozed_until[item.revision] = self.cluster.elapsed_ms + SNOOZE_MS
        super()._record(items, outcome)

    def end_survivor(self) -> None:
        if self.surviving:
            survivor, ran = self.surviving.popitem()
            outcome = None if survivor.is_discarded else ran[3]
            self.ended.append((*ran[:3], outcome))
            survivor.end(outcome)

    def narrow(self) -> None:
        work = self.work
        held = [
            [number, token, *held_keys(work.partitions.get(number), number, work.scheduler)]
            for number, _, _, token, _, _ in self.holdings.handovers
        ]
        if held:
            self.model.sent.append(
                partial(self.cluster.do, "group.declare", GROUP, self.name, None, held)
            )

    def run_attempts(self) -> None:
        self.end_survivor()
        super().run_attempts()
        self.narrow()
        while self.model.sent:
            self.model.sent.pop()()


class _Cluster(Cluster):
    def do(self, name: str, *args: Any, **meta: Any) -> Any:
        """Ignore the plain join of a `Member`, because a `Worker` enters instead."""
        return None if name == "group.join" else super().do(name, *args, **meta)


class Model:
    """One run. A *calm* one has only wrong suspicions and new members."""

    def __init__(self, seed: int) -> None:
        self.random = random = Random(seed)
        self.cluster = _Cluster(random.choice([2, 4]))
        self.limits = random.choice([DEFAULT_LIMITS, TIGHT_LIMITS])
        self.is_calm = seed % 4 == 0
        self.overlaps = seed % 4 == 1
        self.numbers = count()
        self.members: list[Worker] = []
        self.sent: list[Callable[[], object]] = []  # writes that may arrive at any time
        self.keys: dict[int, str] = {}  # by revision
        self.snoozed_until: dict[int, int] = {}
        self._programs = programs.generate(random, 100)
        self._tokens: dict[str, int] = {}
        self._attempts: dict[int, int] = {}

    def run(self) -> None:
        cluster, random = self.cluster, self.random
        steps: list[tuple[float, Callable[[Worker], object]]] = [
            (6, lambda _: self._publish()),
            (6, lambda _: self._wait()),
            (20, Worker.read),
            (25, Worker.start),
            (30, lambda member: member.calls and member.step(random.choice(member.calls))),
            (5, Worker.end_survivor),
            (10, lambda member: member.build(flush=True)),
            (12, Worker.submit),
            (10, Worker.respond),
            (10, Worker.narrow),
            (10, lambda _: self.sent and random.choice(self.sent[-6:])()),
            (4, lambda member: member.declare(Status.SERVING)),
            (3, lambda member: cluster.do("group.suspect", [[GROUP, member.name]])),
            (0.5, lambda _: self._join()),
        ]
        faults: list[tuple[float, Callable[[Worker], object]]] = [
            (1, self._expire),
            (5, self._change_node),
            (1, lambda _: self._join(report_executions=True)),  # another policy
            (2, lambda member: member.declare(Status.ASIDE)),
            (2, lambda member: member.work.trim_former(keeps_waiting=random.random() < 0.5)),
            (
                1,
                lambda _: cluster.do(
                    "group.pause" if random.random() < 0.3 else "group.resume", GROUP
                ),
            ),
            (2, lambda member: member.calls and member.cut(member.calls[0])),
        ]
        if not self.is_calm:
            steps += [(weight * random.random(), fault) for weight, fault in faults]
        self._join()
        self._join()
        self._publish()
        for _, step in random.choices(steps, [weight for weight, _ in steps], k=STEPS):
            step(random.choice(self.members))
            self._check_overlap()
        cluster.do("group.resume", GROUP)
        finish(cluster, self.members)
        self._check()

    def release_beside_survivors(self) -> None:
        """Move all partitions in two phases, from a worker that has just changed its node."""
        self._join()
        self._publish()
        self.members[0].read()
        self.members[0].start()
        self._change_node(self.members[0])
        self._join(report_executions=True)
        self.members[0].declare(Status.ASIDE)
        for member in self.members:
            member.read()
            member.start()
            member.commit()
        self._check_overlap()
        finish(self.cluster, self.members)
        self._check()

    def _check_overlap(self) -> None:
        running = [key for member in self.members for key, *_ in member.running()]
        assert self.overlaps or len(set(running)) == len(running), "attempts overlap"

    def on_start(self, call: Call, token: int) -> None:
        item, now_ms = call.items[0], self.cluster.elapsed_ms
        if not self.overlaps:
            assert token >= self._tokens.get(item.key, 0), "a token has decreased"
            done = group_reads.is_completed(self.cluster.connection, GROUP, item.key, item.revision)
            assert not done, "a completed event runs again"
        if self.is_calm:
            assert now_ms >= self.snoozed_until.get(item.revision, 0), "a snooze was shortened"
            assert item.attempt >= self._attempts.get(item.revision, 1), "a count was reset"
        # After a conflict, the later events of its key run again, with or without a handover.
        for revision in list(self.snoozed_until):
            if revision > item.revision and self.keys[revision] == item.key:
                del self.snoozed_until[revision]
        self._tokens[item.key] = token
        self._attempts[item.revision] = item.attempt
        if self.random.random() < 0.1:
            call.outcome = Postponed(SNOOZE_MS)

    def _publish(self) -> None:
        keys = self.random.choice(["kl", "abcdefgh"])
        for _ in range(min(len(self._programs), self.random.randint(1, 6))):
            key = self.random.choice(keys)
            self.keys[self.cluster.publish(key, self._programs.pop())] = key

    def _wait(self) -> None:
        self.cluster.elapsed_ms += self.random.choice([5, 50, 600])

    def _join(self, **policy: Any) -> None:
        if len(self.members) < 4:
            policy |= {"concurrency": 3, "max_attempts": 2, "overlap": self.overlaps}
            self.members.append(Worker(self, policy, None))

    def _expire(self, member: Worker) -> None:
        self.members.remove(member)
        self.cluster.do("group.leave", member.name)
        self.sent.append(member.submit)
        self._join()

    def _change_node(self, member: Worker) -> None:
        self.members.remove(member)
        self.sent.append(member.submit)
        self.members.append(Worker(self, member.policy, member))

    def _check(self) -> None:
        log = [*map(Event._make, self.cluster.log())]
        committed = programs.check_serial_order(log)
        check_key_order("h", [(event.key, event.revision) for event in committed])
        done = [*self.cluster.dead_letters(), *(event.revision for event in committed)]
        check_once("h", done, self.keys)
        for member in 4 * self.members:
            member.run_attempts()
            member.commit()
        assert not any(member.holdings.handovers for member in self.members), "keys stay held"
