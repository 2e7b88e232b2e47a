"""Base classes for the clients of workloads: their loops, and the classification of responses.

This module checks no guarantees. A workload subclasses it and adds its requests and invariants.

A run injects faults during its *safety phase*. It then sets `stopping`, and waits until each client
has `stopped`. Outcomes have Jepsen's names: `OK`, `FAIL` (the request certainly had no effect) and
`INFO` (unknown).
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from random import Random
from typing import Any, NamedTuple

import trio

from simulation.history import Outcome
from simulation.node.environment import Environment
from simulation.node.hosts import client_host
from simulation.node.workloads import Workload
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.client.api.events.subscription import Subscription
from tremula.errors import Compacted, DefiniteError, TremulaError
from tremula.events.event import Event
from tremula.values.units import as_duration

CONNECTION_S = 4.0
"""The average lifetime of a client's connection and session."""
PREFERRED_NODE_SHARE = 0.6
"""The share of clients that connect to the node which the faults prefer."""
PACE_S = 0.02
"""Added to the think time, because these operations cost more than those on a register."""
LIVENESS_THINK_S_MAX = 10.0
"""The liveness phase is long, and would cost too much at the usual pace."""
DISCONNECT_PROBABILITY = 0.1
"""The share of requests during which some clients disconnect without waiting for the response."""
DISCONNECT_WITHIN_S = 0.05
OVERTIME_S = 6.0
"""How long clients keep playing rounds after the faults.

The rest of the recovery time is for finishing.
"""
TIMEOUTS_MS = (1_000, 10_000)
"""Request timeouts. The shorter one produces more unknown outcomes."""


class RequestResult(NamedTuple):
    """The outcome of a request: `result` if it succeeded, otherwise the error code."""

    outcome: Outcome
    result: Any
    error: str = ""

    @property
    def is_ok(self) -> bool:
        return self.outcome is Outcome.OK


class Actor[W]:
    """A program of a workload, on a host of its own."""

    def __init__(self, world: Environment, number: int, random: Random, workload: W) -> None:
        """`number` identifies its host, and must be unique among clients."""
        self.number = number
        self.workload = workload
        self.world = world
        self.random = random

    def record(self, what: str) -> None:
        """Add a line to the trace."""
        self.world.record(client_host(self.number), what)


class LoopingClient[W](Actor[W], ABC):
    """A client that calls `operate` in a loop."""

    stopping = False
    stopped = False
    _until_s = 0.0  # when to reconnect, at the latest

    def disconnect(self) -> None:
        """Close the connection after this step."""
        self._until_s = 0.0

    async def run(self) -> None:
        """Connect and run one step after another, reconnecting regularly, until stopped."""
        world, random = self.world, self.random
        while not self.stopping:
            self._until_s = trio.current_time() + random.uniform(0.5, 1.5) * CONNECTION_S
            favourite = world.preferred_node
            first = favourite if random.random() < PREFERRED_NODE_SHARE else None
            async with world.open_client(self.number, random, first=first) as client:
                while not (
                    self.stopping
                    or trio.current_time() >= self._until_s
                    or world.preferred_node != favourite
                ):
                    await self.think(random.random() * 2 * (world.options.think_s + PACE_S))
                    await self.operate(client)
        self.stopped = True

    async def think(self, seconds: float) -> None:
        """Pause between two steps.

        In a run with bursts, the clients of all workloads resume at the same moments, and often
        take several steps without a pause.
        """
        burst_s = self.world.options.burst_s
        if self.world.is_in_liveness_phase:
            seconds = self.random.uniform(0, LIVENESS_THINK_S_MAX)
        elif burst_s and not self.stopping:
            if self.random.random() < 0.5:
                seconds = 0.0
            else:
                seconds *= 2
                seconds += -(trio.current_time() + seconds) % burst_s
        await trio.sleep(seconds)

    @abstractmethod
    async def operate(self, client: TrioClient) -> None:
        """Send a request and record its outcome."""

    async def call(self, what: str, request: Awaitable[Any]) -> RequestResult:
        """Await a request, and record its start and its end in the trace."""
        self.record(what)
        try:
            response = RequestResult(Outcome.OK, await request)
        except DefiniteError as error:
            response = RequestResult(Outcome.FAIL, None, error.code)
        except TremulaError as error:
            response = RequestResult(Outcome.INFO, None, error.code)
        ended = f"{what} {response.outcome.value} {response.error or response.result}"
        self.record(ended)
        return response

    async def send(self, client: TrioClient, name: str, *args: object) -> RequestResult:
        """Send one request, and return its outcome."""
        request = client.request(name, args, timeout=as_duration(self.timeout_ms()))
        return await self.call(f"{name} {list(args)}", request)

    def maybe_crash(self) -> trio.CancelScope:
        """Return a scope that is sometimes cancelled before a response can arrive."""
        crashes = self.random.random() < DISCONNECT_PROBABILITY
        return trio.move_on_after(DISCONNECT_WITHIN_S * self.random.random() if crashes else 1e9)

    async def call_or_disconnect(self, what: str, request: Awaitable[Any]) -> RequestResult:
        """Await a request, or sometimes crash before the response arrives."""
        with self.maybe_crash():
            return await self.call(what, request)
        self.record(f"{what} and crashes")
        self.disconnect()
        return RequestResult(Outcome.INFO, None, "crashed")

    def timeout_ms(self) -> int:
        return self.random.choice(TIMEOUTS_MS)


class RoundsClient[W](LoopingClient[W]):
    """Plays a fixed number of rounds, so that coverage and cost barely depend on the faults.

    Rounds are spread over the safety phase. Any that remain run after it, for a bounded time.
    """

    ROUNDS: int
    _rounds = 0

    async def run(self) -> None:
        """Play the rounds, then finish once the faults are over."""
        world, random = self.world, self.random
        pause_s = world.options.safety_s / self.ROUNDS
        while not self.stopped:
            until_s = trio.current_time() + random.uniform(0.5, 1.5) * CONNECTION_S
            async with world.open_client(self.number, random) as client:
                while not self.stopped and trio.current_time() < until_s:
                    is_lagging = self._rounds * pause_s < trio.current_time()
                    await self.think(random.random() * (pause_s / 2 if is_lagging else pause_s * 2))
                    await self.operate(client)

    async def operate(self, client: TrioClient) -> None:
        """Play the next round, or try to finish."""
        is_over = trio.current_time() > self.world.options.safety_s + OVERTIME_S
        if self._rounds < self.ROUNDS and not is_over:
            self._rounds += 1
            await self.play_round(client)
        elif self.stopping:
            self.stopped = await self.finish(client)

    @abstractmethod
    async def play_round(self, client: TrioClient) -> None:
        """Send the requests of one round."""

    @abstractmethod
    async def finish(self, client: TrioClient) -> bool:
        """Make progress on the remaining work, and return whether none is left."""

    def timeout_ms(self) -> int:
        return TIMEOUTS_MS[0]


class FollowingClient[W](Actor[W], ABC):
    """A client that follows events until the run ends.

    It regularly reconnects, often to another node, and resumes by revision.
    """

    connection_s = (0.5 * CONNECTION_S, 1.5 * CONNECTION_S)
    newest = 0  # the last revision seen, or reported as compacted

    async def run(self) -> None:
        while True:
            with trio.move_on_after(self.random.uniform(*self.connection_s)):
                async with self.world.open_client(self.number, self.random) as client:
                    try:
                        await self._follow(client)
                    except Compacted as gap:
                        self.on_compacted(gap.first_revision)

    async def _follow(self, client: TrioClient) -> None:
        async with self.subscribe(client) as events:
            async for event in events:
                before, self.newest = self.newest, event.revision
                if event.revision <= before:
                    raise Violation(f"client {self.number} saw {event} after {before}")
                await self.on_event(event, before)

    @abstractmethod
    def subscribe(self, client: TrioClient) -> AbstractAsyncContextManager[Subscription]:
        """Subscribe to the events after `newest`."""

    @abstractmethod
    async def on_event(self, event: Event, before: int) -> None:
        """Handle an event. `before` is the revision of the previous one."""

    def on_compacted(self, first_revision: int) -> None:
        """Resume at `first_revision`, because earlier events were compacted."""
        self.newest = first_revision - 1


class RestartingClient[W](Actor[W], ABC):
    """A consumer process that crashes or leaves at random, and is restarted until the run ends."""

    LIFETIME_S: float  # on average
    runs = 0

    async def run(self, is_ready: Callable[[], bool]) -> None:
        """Run one process after another, as soon as the group or queue `is_ready`."""
        random = self.random
        while True:
            await trio.sleep(random.random() * 0.5)
            if not is_ready():
                continue
            self.runs += 1
            life_s = random.expovariate(1 / self.LIFETIME_S) + 0.2
            crashes = random.random() < 0.5
            leaves = trio.CancelScope(deadline=trio.current_time() + (1e9 if crashes else life_s))
            with trio.CancelScope(deadline=trio.current_time() + (life_s if crashes else 1e9)):
                async with self.world.open_client(self.number, random) as client:
                    await self.consume(client, leaves)
            self.record("crashes" if crashes else "leaves")

    @abstractmethod
    async def consume(self, client: TrioClient, leaves: trio.CancelScope) -> None:
        """Consume inside the scope `leaves`, which is cancelled when the process should leave
        cleanly."""


class ClientsWorkload(Workload):
    """A workload that consists of several looping clients."""

    def __init__(
        self,
        world: Environment,
        random: Random,
        make: Callable[[Environment, int, Random, Any], LoopingClient[Any]],
        numbers: Iterable[int],
    ) -> None:
        super().__init__(world, random)
        self.clients = self.create(make, numbers)

    def begin(self, nursery: trio.Nursery) -> None:
        for client in self.clients:
            nursery.start_soon(client.run)
        super().begin(nursery)

    def stop(self) -> None:
        for client in self.clients:
            client.stopping = True
        super().stop()

    def is_done(self) -> bool:
        return all(client.stopped for client in self.clients)
