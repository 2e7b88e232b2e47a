"""The hook service's pure logic on several members, stepped by a test, on a real state machine."""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from cluster.core.machine import kv_table
from hooks.attempts.attempt import Attempt, Follower
from hooks.execution.events.partition import Item
from hooks.execution.membership.checkpoints import _split_rejections
from hooks.execution.running.running_series import RunningSeries
from hooks.execution.work.folding import on_folded
from hooks.execution.work.handler_work import HandlerWork
from hooks.execution.work.progress import HandlerProgress
from hooks.limits import DEFAULT_LIMITS, HookLimits
from hooks.replicated.folds import with_fold
from pubsub import group_reads, log
from pubsub.group_state.inheritance import inherited
from simulation.node.models import programs
from tests.harness.entries import Driver
from tests.hooks.workbench import definition
from tremula import effects
from tremula.events.decoded import Event
from tremula.runtime.api import store
from tremula.runtime.api.delivery import to_delivery
from tremula.runtime.api.earlier import Earlier, SeriesState
from tremula.runtime.api.exceptions import GiveUp
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded
from tremula.values.rejection import Rejection

GROUP = "hook.h"
TOPIC = f"{programs.TOPICS}h"


class Cluster(Driver):
    """A state machine with the handler's group. It implements `Keys`."""

    def __init__(self, partitions: int = 1, **options: Any) -> None:
        super().__init__(**options)
        self.partitions = partitions
        assert self.do("group.define", GROUP, TOPIC, partitions, "earliest", 0) == 0

    @property
    def revision(self) -> int:
        return self.machine.revision

    def read_key(self, key: str) -> Any:
        return self.machine.get(key)

    def read_range(self, start: str, end: str, limit: int, keys_only: bool) -> Any:
        expired_ms = self.machine.expired_until_ms
        return kv_table.range_(
            self.connection, start, end, limit, keys_only=keys_only, expired_until_ms=expired_ms
        )

    def may_read_key(self, key: str) -> bool:
        return True

    def publish(self, key: str, program: programs.Program) -> int:
        self.do("publish", *effects.publish(TOPIC, program, key=key).arguments)
        return self.revision

    def dead_letters(self) -> dict[int, str]:
        found = group_reads.dead_letters(self.connection, GROUP, 0, 1_000)
        return {letter["revision"]: letter["error"] for letter in found}

    def floor(self) -> int:
        described: Any = group_reads.describe(self.connection, GROUP)
        return min(partition["floor"] for partition in described["partitions"])


class Context:
    """What a program needs of a context. It is its own client."""

    def __init__(self, cluster: Cluster, earlier: Earlier, attempt: int) -> None:
        self.attempt = attempt
        self.client = self
        self.store = store.Store(lambda: self, earlier.values or {}, is_async=True)
        self._cluster = cluster

    async def get(self, key: str) -> Any:
        return self._cluster.read_key(key)

    async def request(self, name: str, args: list[Any]) -> Any:
        """Read a range, in pages of three keys."""
        start, end, limit, _, keys_only = args
        return *self._cluster.read_range(start, end, min(limit, 3), keys_only), 0

    def call(self, deliveries: Sequence[Any]) -> Outcome:
        events = [Event._make(delivery.event) for delivery in deliveries]
        try:
            returned = programs.complete(programs.run(events, self))
        except (GiveUp, ValueError) as error:
            reads = store.reads_of(self.store)
            return Failed(str(error), final=isinstance(error, GiveUp), reads=reads)
        return Succeeded(store.close(self.store, tuple(returned)), took_us=1)


@dataclass(eq=False)
class Call:
    """An attempt, or a series of them, whose current function has returned `outcome`."""

    items: Sequence[Item]
    outcome: Outcome
    revision: int
    state: SeriesState
    series: RunningSeries | None
    following: deque[Follower]


class Member:
    """One member of the group. Its methods do what `HookService` does with the same parts."""

    def __init__(
        self, cluster: Cluster, name: str = "a", limits: HookLimits = DEFAULT_LIMITS, **policy: Any
    ) -> None:
        self.cluster = cluster
        self.name = name
        self.work = HandlerWork(self._definition(policy), limits, 1 << 20, keys=cluster)
        self.progress = HandlerProgress(self.work, limits, cluster.elapsed_ms)
        self.calls: list[Call] = []
        self.took_ms = 0  # what each attempt reports as its duration
        self._limits = limits
        self._result: Any = None  # of the pending checkpoint
        cluster.do("group.join", GROUP, name, 60_000)
        self.assign()

    def become_quick(self) -> None:
        """Let it run series."""
        for _ in range(200):
            self.work.pace.record(1)

    def update(self, **policy: Any) -> None:
        self.work.update(self._definition(policy))

    def _definition(self, policy: dict[str, Any]) -> Any:
        return definition(pattern=TOPIC, partitions=self.cluster.partitions, **policy)

    def assign(self) -> None:
        connection = self.cluster.connection
        self.work.inherited = inherited(connection, GROUP)
        stopped = self.work.assign(
            group_reads.assignments(connection, self.name),
            lambda partition: group_reads.completions(connection, GROUP, partition),
        )
        for call in list(self.calls):
            if any(item in stopped for item in call.items):
                self.end(call, is_stopped=True)

    def read(self) -> None:
        self.work.unpark()
        if self.work.can_read(self.cluster.revision):
            count = 8 * self._limits.read_events_max
            events: Any = log.read(self.cluster.connection, self.work.position + 1, count, 1 << 20)
            for event in events:
                if event.topic == TOPIC:
                    self.work.offer(to_delivery(event))
            self.work.advance(events[-1].revision)

    def start(self) -> None:
        work = self.work
        work.wake(self.cluster.elapsed_ms)
        while items := work.take(self.cluster.elapsed_ms):
            following = work.take_following(items[0])
            earlier = work.transactions.uncommitted.earlier([*items, *following])
            deliveries: Any = tuple(item.delivery for item in items)
            context = Context(self.cluster, earlier, items[-1].attempt + items[-1].failed_probes)
            outcome = items[-1].failure or context.call(deliveries)
            call = Call(items, outcome, items[-1].revision, SeriesState(earlier), None, deque())
            if following:
                first = Attempt(
                    handler=work.definition, deliveries=deliveries, number=1, token=1, cluster_id=""
                )
                call.items = [*items, *following]
                call.series = RunningSeries(
                    work,
                    first,
                    call.items,
                    lambda item, _, outcome, __: self._record([item], outcome),
                    lambda item, outcome, _: self._record([item], outcome),
                    on_cut=lambda: None,
                )
                call.following.extend(call.series.following)
            self.calls.append(call)

    def step(self, call: Call) -> None:
        """Report the current attempt, and run the next one of its series."""
        if call.series is None or not call.following or not isinstance(call.outcome, Succeeded):
            self.end(call)
            return
        call.series.advance([call.outcome])
        delivery, _, _, follows = call.following.popleft()
        call.state.advance(call.revision, call.outcome.effects, follows)
        call.revision = delivery.revision
        call.outcome = Context(self.cluster, call.state.current, 1).call([delivery])

    def cut(self, call: Call) -> None:
        if call.series is not None:
            call.series.cut()
            call.items = [item for item in call.items if item.revision == call.revision]
            call.following.clear()

    def end(self, call: Call, *, is_stopped: bool = False) -> None:
        self.calls.remove(call)
        outcome = None if is_stopped else call.outcome
        if call.series is None:
            self._record(call.items, outcome)
        else:
            call.series.end(outcome)

    def _record(self, items: Sequence[Item], outcome: Outcome | None) -> None:
        if outcome is None:
            self.work.cancel(items)
        else:
            self.work.end(items, outcome, self.cluster.elapsed_ms, 0.5, self.took_ms)

    def run_attempts(self) -> None:
        """Read, start what may start, and wait for those attempts."""
        self.read()
        self.start()
        while self.calls:
            self.step(self.calls[0])

    def build(self, *, flush: bool = False) -> None:
        self.progress.build(self.cluster.elapsed_ms, flush=flush)

    def submit(self) -> None:
        """Apply the pending checkpoint. Doing it again is what follows a lost response."""
        if (sent := self.progress.in_flight) is not None:
            folds = {each.partition: each for each in sent.folds.values()}
            rows = [with_fold(row, folds[row[0]]) if row[0] in folds else row for row in sent.rows]
            arguments = [GROUP, self.name, rows, sent.effects]
            chains = [sent.chains] if sent.chains else []
            self._result = self.cluster.do("group.checkpoint", *arguments, *chains)

    def respond(self) -> None:
        """Deliver the result of the pending checkpoint, if it has one."""
        sent, result = self.progress.in_flight, self._result
        self._result = None
        if isinstance(result, Rejection):
            assert result.code == "fenced", result
            self.progress.on_refused()
            self.assign()
        elif sent is not None and result is not None:
            conflicts, refused = _split_rejections(result, sent)
            if conflicts:
                self.progress.on_conflicts(conflicts, self.cluster.elapsed_ms)
            self.progress.on_confirmed(len(refused))
            on_folded(self.work, sent.folds, inherited(self.cluster.connection, GROUP))

    def halve(self) -> None:
        if self.progress.in_flight is not None and self._result is None:
            self.progress.halve()
            self.progress.on_refused()

    def commit(self, *, flush: bool = True) -> None:
        self.build(flush=flush)
        self.submit()
        self.respond()


def finish(cluster: Cluster, members: Sequence[Member], step_ms: int = 100) -> None:
    """Run the members until all events are completed."""
    newest = max(event.revision for event in cluster.log() if event.topic == TOPIC)
    for _ in range(2_000):
        for member in members:
            member.assign()
            member.run_attempts()
            member.commit()
        if cluster.floor() >= newest:
            return
        cluster.elapsed_ms += step_ms
    raise AssertionError(f"stuck at {cluster.floor()} of {newest}")
