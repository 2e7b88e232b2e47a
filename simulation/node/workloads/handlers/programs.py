"""Hooks that run random programs as transactions, beside a client that writes the same keys.

A *program* is a list of reads and writes in an event's payload (`simulation.node.models.programs`).
A hook runs it, and runs it again if a key that it has read changes before the commit. The commits
must have a serial order that keeps the order of each event key, also across the functions of a
group. Each published program commits once, and only one that gives up becomes a dead letter.
Programs are also sent with `client.call`, and set timers. A call is repeated with its idempotency
key while it runs, and after it has ended.

After the faults, four *probes* check that transactions make progress:

1. A slow program must commit although the client keeps changing the key that it reads. After
   conflicts, the cluster *reserves* the key for it, which delays other writers for a limited time.
2. An empty program must commit promptly, without waiting for a periodic timer.
3. A timer must start its program promptly when it is due.
4. In some runs, a *stuck* program takes longer than a reservation lasts, so it keeps conflicting.
   It must not block another program that writes its key.

Three races are rare among random programs, so each run ends by provoking them: a call outlasts its
deadline, conditional writes compete, and a program conflicts after later ones of its key have run.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Sequence
from random import Random
from typing import Any, Final, NamedTuple

import apsw
import trio

from cluster.core.config.server_limits import ServerLimits
from hooks.configuration.definition import group_name
from pubsub import group_reads
from pubsub.lookup import EventLookup
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.models import programs
from simulation.node.models.calls import CallsModel
from simulation.node.models.deduplication import SHORT_WINDOWS
from simulation.node.models.timers import TimersModel
from simulation.node.workloads.clients import ClientsWorkload, RoundsClient
from simulation.node.workloads.handler_checks import check_key_order, check_once
from simulation.violation import Violation
from tremula import CallExpired, CallFailed, Decline, HookGroup, WithEffects, effects
from tremula.client import TrioClient
from tremula.errors import DefiniteError, TremulaError
from tremula.events import sources
from tremula.events.event import Event
from tremula.limits.keys import WRITE_DELAY_MS_MAX
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook
from tremula.runtime.loading.registry import Registry
from tremula.values.units import as_duration

NUMBER: Final = 6_100  # each client number identifies a simulated host
HANDLERS: Final[dict[str, dict[str, Any]]] = {
    "single": {"partitions": 4},
    "in_batches": {"partitions": 2, "batch_max": 4},
}
CHAINED: Final = "chained"
"""A handler that never uses its client, so its events do not wait for the commit before them."""
GROUP: Final = "group"
FUNCTIONS: Final = ("group.a", "group.b")
CALLS: Final = 4  # programs that are called in each round
CALL_TIMEOUTS_MS: Final = (50, 1_000, 1_000)
TWIN_PROBABILITY: Final = 0.25  # that two callers use one idempotency key at the same time
BURST: Final = 10  # programs that are published in each round
WRITES: Final = 4  # by the client, while the programs of a burst run
WRITE_PAUSE_S: Final = 0.05
LOCAL_READS_PROBABILITY: Final = 0.5
SLOW_PROBABILITY: Final = 0.1
SLOW_S: Final = 0.1
PROBE: Final = "probe"  # the event key of the slow probe; QUICK and STUCK are those of the others
PROBE_RUNS_MAX: Final = 25  # a probe needs about five runs, unless nodes are still recovering
QUICK: Final = "quick"
TIMER_MS: Final = 100
TIMER_POLL_S: Final = 0.1  # for the leader to notice a new timer
TIMER_PROBES_MAX: Final = 8
LATE: Final = "late"
STUCK: Final = "stuck"
STUCK_PROBABILITY: Final = 0.3
STUCK_S: Final = 1.1 * WRITE_DELAY_MS_MAX / 1000  # longer than a reservation may delay a write
STUCK_RUNS_MAX: Final = 6  # the stuck program should lose its reservation after its third run


class Call(NamedTuple):
    """The arguments of a call, which are the same when it is repeated."""

    number: int
    function: str
    program: programs.Program
    key: str
    timeout_ms: int


class Programs(ClientsWorkload):
    """One client, and the handlers on every node."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, ProgramWriter, [NUMBER])
        self.runs: Counter[str | None] = Counter()  # by event key
        self.is_stuck = random.random() < STUCK_PROBABILITY  # until that probe has passed
        self.calls = CallsModel()
        self.settled: list[Call] = []  # a caller has got their result or their refusal
        # Use no idempotency key in a run with the deduplication model. That model expects only its
        # own keys, and shortens their window so much that a repeat would come too late.
        self.has_idempotency_keys = SHORT_WINDOWS.keys().isdisjoint(world.options.limits)
        self.timer_starts: defaultdict[str, trio.Event] = defaultdict(trio.Event)  # by name
        self._timers = TimersModel()
        self.models = [self.calls, self._timers]
        self._misrouted: list[int] = []
        self._has_local_reads = random.random() < LOCAL_READS_PROBABILITY

    def register(self, machine: Machine, registry: Registry) -> None:
        """See `Workload`."""
        machine.hook_settings["local_reads"] = self._has_local_reads
        common: dict[str, Any] = {"start": "earliest", "max_attempts": 11}
        for name, options in (HANDLERS | {CHAINED: {"partitions": 1}}).items():
            declare = hook(programs.TOPICS + name, name=name, **common, **options)
            registry.add(declare(self._function(name)))
        group = HookGroup(GROUP, partitions=2, **common)
        functions = [group.hook(programs.TOPICS + name)(self._function(name)) for name in FUNCTIONS]
        registry.add(functions[0])

    def _function(self, name: str) -> Any:
        async def handle(context: HookContext) -> Any:
            if context.topic != programs.TOPICS + name:
                self._misrouted.append(context.revision)
            if timer := programs.steps_of(context.events[0]).get("timer"):
                self.timer_starts[timer[0]].set()
            returned = await programs.run(context.events, context)
            self.runs[context.key] += 1
            if context.key == STUCK and self.is_stuck:
                await trio.sleep(STUCK_S)
            elif name == CHAINED:
                # The first reader to finish starts a checkpoint. Whole chains gather for the next.
                if programs.steps_of(context.events[0]):
                    await trio.sleep(SLOW_S + self.random.random() * self.world.options.fsync_s[0])
            elif context.key == LATE:
                with trio.CancelScope(shield=True):  # like a thread, which cannot be stopped
                    await trio.sleep(4 * SLOW_S)
            elif context.key == PROBE or self.random.random() < SLOW_PROBABILITY:
                await trio.sleep(SLOW_S)
            result: Any = returned[-1].arguments[2]  # the payload of the published result
            return WithEffects(json.loads(result), returned)

        handle.__name__ = name.replace(".", "_")
        return handle

    def is_done(self) -> bool:
        """Return whether no timer is pending, and the handlers have completed every program."""
        node = self.world.any_node()
        if node is None or not super().is_done():
            return False
        connection = node.machine.connection
        return not connection.execute("SELECT count(*) FROM timers").get and all(
            group_reads.is_completed(
                connection, group_name(programs.handler_of(e)), e.key or "", e.revision
            )
            for e in map(programs.carried, reversed(self.world.archive.events))
            if e.topic.startswith(programs.TOPICS)
        )

    def check(self, events: Sequence[Event]) -> None:
        """Check the serial order of all commits, and that each program has exactly one outcome."""
        if self._misrouted:
            raise Violation(f"events went to the wrong function: {self._misrouted}")
        log = [programs.carried(event) for event in events]
        committed = programs.check_serial_order(log)
        published = [event for event in events if event.topic.startswith(programs.TOPICS)]
        connection = self.world.final_node().machine.connection
        for name in (*HANDLERS, CHAINED, GROUP):
            done = [(e.key, e.revision) for e in committed if programs.handler_of(e) == name]
            check_key_order(name, done)
            sent = {e.revision: e for e in published if programs.handler_of(e) == name}
            letters = group_reads.dead_letters(connection, group_name(name))
            dead = {letter["revision"]: letter["error"] for letter in letters}
            for revision, error in dead.items():
                if revision not in sent or not programs.gives_up(sent[revision]):
                    raise Violation(f"{name}: a needless dead letter: {error}")
            check_once(name, [*dead, *(each for _, each in done)], sent)
            _check_sources(connection, name, {each for _, each in done}, events)
        self.calls.check(log)
        self._timers.check()


def _check_sources(
    connection: apsw.Connection, handler: str, handled: set[int], events: Sequence[Event]
) -> None:
    """Check that every retained effect names the handler that returned it."""
    caused = [each.revision for each in events if each.causation_id in handled and each.hops]
    for revision, meta in EventLookup().metas_at(connection, caused).items():
        if sources.in_meta(meta) != sources.of_hook(handler):
            raise Violation(f"{handler}: event {revision} has the source {sources.in_meta(meta)}")


class ProgramWriter(RoundsClient[Programs]):
    """Publishes and calls bursts of programs, and writes their keys."""

    ROUNDS = 5

    async def play_round(self, client: TrioClient) -> None:
        """See `RoundsClient`."""
        random = self.random
        keys = random.choice(("k", "kl", "klmnop"))
        drawn = programs.generate(random, BURST + CALLS, with_timers=True)
        topics = [programs.TOPICS + name for name in (*HANDLERS, *FUNCTIONS)]
        events = [
            effects.publish(random.choice(topics), program, key=random.choice(keys))
            for program in drawn[:BURST]
        ]
        await self.send(client, "txn", [], effects.items(events), [])
        async with trio.open_nursery() as nursery:
            if self.workload.settled:
                nursery.start_soon(self._repeat, client, random.choice(self.workload.settled))
            for program in drawn[BURST:]:
                call = self._new_call(program, random.choice(keys), random.choice(CALL_TIMEOUTS_MS))
                nursery.start_soon(self._call, client, call)
                if random.random() < TWIN_PROBABILITY:
                    nursery.start_soon(self._repeat, client, call)
            for _ in range(WRITES):
                await trio.sleep(random.random() * WRITE_PAUSE_S)
                key, n = random.choice(programs.KEYS), random.randrange(100)
                writes = effects.put(key, n), effects.increment(key, n), effects.delete(key)
                await self.send(client, "txn", [], effects.items([random.choice(writes)]), [])

    def _new_call(self, program: programs.Program, key: str, timeout_ms: int) -> Call:
        outcomes = self.workload.calls.outcomes
        number = len(outcomes)
        outcomes[number] = []
        return Call(number, self.random.choice(("single", *FUNCTIONS)), program, key, timeout_ms)

    async def _call(self, client: TrioClient, call: Call) -> object:
        """Call a program, and once more if the outcome is unknown. Return the outcome."""
        has_key = self.workload.has_idempotency_keys
        outcome: object = None
        for is_retry in (False, True) if has_key else (False,):
            try:
                outcome = await client.call(
                    call.function.partition(".")[0],
                    [["call", call.number], *call.program],
                    topic=programs.TOPICS + call.function,
                    key=call.key,
                    timeout=as_duration(call.timeout_ms),
                    idempotency_key=f"program {call.number}" if has_key else None,
                )
            except (Decline, CallExpired, CallFailed) as error:
                outcome = error
            except DefiniteError as error:  # it says nothing about an earlier request
                if not is_retry:
                    outcome = error
            except TremulaError as error:
                outcome = error
                continue
            break
        self.record(f"call {call.number} of {call.function}: {outcome!r}")
        self.workload.calls.outcomes[call.number].append(outcome)
        if isinstance(outcome, Decline) or not isinstance(outcome, TremulaError):
            self.workload.settled.append(call)
        return outcome

    async def _repeat(self, client: TrioClient, call: Call) -> None:
        """Use a call's idempotency key again. The model compares the results."""
        # Sleeping machines can use up the window of a key. One more sleep takes up to a third.
        has_expired = self.world.time_s() > ServerLimits().idempotency_window_ms / 1000 / 2
        if has_expired or not self.workload.has_idempotency_keys:
            return
        was_settled = call in self.workload.settled
        outcome = await self._call(client, call)
        if was_settled and isinstance(outcome, CallExpired | CallFailed):
            raise Violation(f"call {call.number} has run more than once: {outcome!r}")
        if isinstance(outcome, TremulaError) and outcome.code == "idempotency_key_reused":
            raise Violation(f"call {call.number} does not match its own idempotency key")

    async def finish(self, client: TrioClient) -> bool:
        """Run the probes."""
        read = [["read", programs.KEYS[0]]]
        probe = await self._publish(client, PROBE, read)
        while not self._is_completed(PROBE, probe):
            if self.workload.runs[PROBE] > PROBE_RUNS_MAX:
                raise Violation(f"a writer starves the transaction of event {probe}")
            await self._change(client, WRITE_PAUSE_S)
        await self._probe_latency(client)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._probe_timer, client)
            for call in {each.number: each for each in self.workload.settled}.values():
                nursery.start_soon(self._repeat, client, call)
        if self.workload.is_stuck:
            await self._probe_stuck(client)
        await self._provoke_races(client)
        return True

    async def _provoke_races(self, client: TrioClient) -> None:
        await self._call(client, self._new_call([], LATE, int(2_000 * SLOW_S)))
        guard = [["guard", programs.GUARDED[0]]]
        rivals = [effects.publish(programs.TOPICS + name, guard, key=PROBE) for name in HANDLERS]
        chain = [
            effects.publish(programs.TOPICS + CHAINED, program, key=key)
            for key in "klmn"
            for program in ([["read", programs.KEYS[0]]], [])
        ]
        await self.send(client, "txn", [], effects.items(rivals + chain), [])
        for _ in range(2):
            await self._change(client, WRITE_PAUSE_S)

    def _two_commits_s(self) -> float:
        options = self.world.options
        return 0.02 + 10 * sum(options.latency_s) + 4 * sum(options.fsync_s)

    async def _probe_latency(self, client: TrioClient) -> None:
        """Check that one of several calls takes no longer than the I/O of two commits."""
        limit_s = self._two_commits_s()
        while self.workload.runs[QUICK] < PROBE_RUNS_MAX:
            began = trio.current_time()
            outcome = await self._call(client, self._new_call([], QUICK, self.timeout_ms()))
            if not isinstance(outcome, Exception) and trio.current_time() - began <= limit_s:
                return
            await trio.sleep(WRITE_PAUSE_S)
        raise Violation(f"effects wait for a timer: no call has returned within {limit_s:.3f} s")

    async def _probe_timer(self, client: TrioClient) -> None:
        """Check that one of several timers is punctual.

        For the model, it replaces a timer, and cancels one that waits and one that runs.
        """
        limit_s = TIMER_POLL_S + self._two_commits_s()
        for number in range(TIMER_PROBES_MAX):
            name = f"probe {number}"
            program: programs.Program = [
                ["set timer", [QUICK, name, 0]],
                ["set timer", [QUICK, name, TIMER_MS, ["cancel timer", [PROBE, "slow", 0]]]],
                ["set timer", [PROBE, "slow", TIMER_MS]],
                ["set timer", [QUICK, "cancelled", 0]],
                ["cancel timer", [QUICK, "cancelled", 0]],
            ]
            while True:
                call = self._new_call(program, QUICK, self.timeout_ms())
                if not isinstance(await self._call(client, call), Exception):
                    break
                await trio.sleep(WRITE_PAUSE_S)
            due_s = trio.current_time() + TIMER_MS / 1000
            await self.workload.timer_starts[name].wait()
            if trio.current_time() <= due_s + limit_s:
                return
        raise Violation(f"timers are late: none has started within {limit_s:.3f} s of its time")

    async def _probe_stuck(self, client: TrioClient) -> None:
        """Check that a program that can never commit does not block another one."""
        key, runs = programs.KEYS[0], self.workload.runs
        stuck = await self._publish(client, STUCK, [["read", key]])
        while runs[STUCK] < 2 and not self._is_completed(STUCK, stuck):
            await self._change(client, STUCK_S / 4)
        other = await self._publish(client, QUICK, [["read", key], ["write", key]])
        while not self._is_completed(QUICK, other):
            if runs[STUCK] > STUCK_RUNS_MAX:
                raise Violation(f"event {stuck} cannot commit, and holds event {other}")
            await self._change(client, STUCK_S / 4)
        self.workload.is_stuck = False

    async def _publish(self, client: TrioClient, key: str, program: programs.Program) -> int:
        event = effects.publish(f"{programs.TOPICS}single", program, key=key)
        while True:
            response = await self.send(client, event.name, *event.arguments)
            if response.is_ok:
                return int(response.result)
            await trio.sleep(WRITE_PAUSE_S)

    async def _change(self, client: TrioClient, pause_s: float) -> None:
        await self.send(client, "increment", programs.KEYS[0], 1)
        await trio.sleep(pause_s)

    def _is_completed(self, key: str, revision: int) -> bool:
        if (node := self.world.any_node()) is None:
            return False
        return bool(
            group_reads.is_completed(node.machine.connection, group_name("single"), key, revision)
        )
