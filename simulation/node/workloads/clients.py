"""What workloads share whose clients do one thing after the other, or follow events: the loops of
clients, and what an answer means.

May not: judge. A workload derives from these classes and adds what is asked, and what must hold.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from random import Random
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

import trio

from cluster.errors import Compacted, DefiniteError, TremulaError
from pubsub.events import Event
from simulation.history import Outcome
from simulation.node.workloads import Workload
from simulation.violation import Violation

if TYPE_CHECKING:
    from cluster.client import Client
    from cluster.client.subscription import Subscription
    from simulation.node.environment import Environment

W = TypeVar("W")

OPEN_S = 4.0
"""About so long a client keeps its connection and its session."""
FAVOURS = 0.6
"""So many of the clients ask the node that the faults want to be asked."""
PACE_S = 0.02
"""Added to what clients think, because each operation here is dearer than one on a register."""
HANGS_UP = 0.1
"""So many requests of some clients are not waited for: they hang up while these are under way."""
HANGS_UP_S = 0.05
OVERTIME_S = 6.0
"""So long do clients play rounds after the faults; the rest of the recovery time is to finish."""
TIMEOUTS_MS = (1_000, 10_000)
"""What clients wait; after the shorter one more outcomes are unknown."""


class Answer(NamedTuple):
    """How a request ended: `result` where it is OK, else the code of the error."""

    outcome: Outcome
    result: Any
    error: str = ""


class LoopingClient(ABC, Generic[W]):
    """One client of a workload; `operate` is one step of it."""

    def __init__(self, world: Environment, number: int, random: Random, workload: W) -> None:
        """`number` names its host: no other client has it."""
        self.number = number
        self.workload = workload
        self.world = world
        self.random = random
        self.stopping = False
        self.stopped = False
        self._until_s = 0.0  # this connection ends, unless the favourite changes before

    def hang_up(self) -> None:
        """This was the last step on this connection."""
        self._until_s = 0.0

    async def run(self) -> None:
        """Until it is told to stop: a connection, and one step after the other on it."""
        world, random = self.world, self.random
        while not self.stopping:
            self._until_s = trio.current_time() + random.uniform(0.5, 1.5) * OPEN_S
            favourite = world.favourite
            first = favourite if random.random() < FAVOURS else None
            async with world.open_client(self.number, random, first=first) as client:
                while not (
                    self.stopping
                    or trio.current_time() >= self._until_s
                    or world.favourite != favourite
                ):
                    await trio.sleep(random.random() * 2 * (world.options.think_s + PACE_S))
                    await self.operate(client)
        self.stopped = True

    @abstractmethod
    async def operate(self, client: Client) -> None:
        """Ask something and keep what came of it."""

    async def ask(self, what: str, request: Awaitable[Any]) -> Answer:
        """The answer to one request, with both ends of it in the trace."""
        self.world.note(f"client-{self.number}", what)
        try:
            answer = Answer(Outcome.OK, await request)
        except DefiniteError as error:
            answer = Answer(Outcome.FAIL, None, error.code)
        except TremulaError as error:
            answer = Answer(Outcome.INFO, None, error.code)
        ended = f"{what} {answer.outcome.value} {answer.error or answer.result}"
        self.world.note(f"client-{self.number}", ended)
        return answer

    async def ask_or_hang_up(self, what: str, request: Awaitable[Any]) -> Answer:
        """The answer, or none: the client crashes before it comes."""
        patience_s = HANGS_UP_S * self.random.random() if self.random.random() < HANGS_UP else 1e9
        with trio.move_on_after(patience_s):
            return await self.ask(what, request)
        self.world.note(f"client-{self.number}", f"{what} and crashes")
        self.hang_up()
        return Answer(Outcome.INFO, None, "crashed")

    def timeout_ms(self) -> int:
        return self.random.choice(TIMEOUTS_MS)


class RoundsClient(LoopingClient[W]):
    """Plays a fixed number of rounds, so that a run covers and costs about the same whatever the
    faults are. Rounds are spread over the safety phase; those left over follow after it,
    for a bounded time."""

    ROUNDS: int

    def __init__(self, world: Environment, number: int, random: Random, workload: W) -> None:
        super().__init__(world, number, random, workload)
        self._rounds = 0

    async def run(self) -> None:
        """Play the rounds, then finish once the faults are over."""
        world, random = self.world, self.random
        pause_s = world.options.safety_s / self.ROUNDS
        while not self.stopped:
            until_s = trio.current_time() + random.uniform(0.5, 1.5) * OPEN_S
            async with world.open_client(self.number, random) as client:
                while not self.stopped and trio.current_time() < until_s:
                    is_behind = self._rounds * pause_s < trio.current_time()
                    await trio.sleep(random.random() * (pause_s / 2 if is_behind else pause_s * 2))
                    await self.operate(client)

    async def operate(self, client: Client) -> None:
        """Play the next round, or try to finish."""
        is_over = trio.current_time() > self.world.options.safety_s + OVERTIME_S
        if self._rounds < self.ROUNDS and not is_over:
            self._rounds += 1
            await self.play_round(client)
        elif self.stopping:
            self.stopped = await self.finish(client)

    @abstractmethod
    async def play_round(self, client: Client) -> None:
        """Send the requests of one round."""

    @abstractmethod
    async def finish(self, client: Client) -> bool:
        """Work toward the end; return whether nothing is left to do."""

    async def send(self, client: Client, name: str, *args: object) -> Answer:
        """Send one request, and return how it ended."""
        request = client.request(name, args, timeout_ms=TIMEOUTS_MS[0])
        return await self.ask(f"{name} {list(args)}", request)


class FollowingClient(ABC):
    """Follows events until the world ends, over clients that it closes now and then: another node,
    and a resume by revision."""

    lasts_s = (0.5 * OPEN_S, 1.5 * OPEN_S)

    def __init__(self, world: Environment, number: int, random: Random) -> None:
        self.newest = 0  # revision that it has seen, or was told that retention took
        self.world = world
        self.number = number
        self.random = random

    async def run(self) -> None:
        while True:
            with trio.move_on_after(self.random.uniform(*self.lasts_s)):
                async with self.world.open_client(self.number, self.random) as client:
                    try:
                        await self._follow(client)
                    except Compacted as gap:
                        self.learn(gap.first_revision)

    async def _follow(self, client: Client) -> None:
        async with self.subscribe(client) as events:
            async for event in events:
                before, self.newest = self.newest, event.revision
                if event.revision <= before:
                    raise Violation(f"client {self.number} saw {event} after {before}")
                await self.saw(event, before)

    @abstractmethod
    def subscribe(self, client: Client) -> AbstractAsyncContextManager[Subscription]:
        """What it follows, behind `newest`."""

    @abstractmethod
    async def saw(self, event: Event, before: int) -> None:
        """An event came, after that of revision `before`."""

    def learn(self, first_revision: int) -> None:
        """It was told to go on there: what is before it is gone."""
        self.newest = first_revision - 1


class ClientsWorkload(Workload):
    """Several clients that do one thing after the other."""

    def __init__(
        self,
        world: Environment,
        random: Random,
        make: Callable[[Environment, int, Random, Any], LoopingClient[Any]],
        numbers: Iterable[int],
    ) -> None:
        super().__init__(world, random)
        self.clients = [make(world, n, Random(random.getrandbits(64)), self) for n in numbers]

    def begin(self, nursery: trio.Nursery) -> None:
        for client in self.clients:
            nursery.start_soon(client.run)

    def stop(self) -> None:
        for client in self.clients:
            client.stopping = True

    def is_done(self) -> bool:
        return all(client.stopped for client in self.clients)
