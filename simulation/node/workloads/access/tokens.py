"""Tokens that are created, changed, rotated, revoked and used while nodes crash.

The run's other clients have certificates, which keep all permissions. A revoked token must never
become valid again on a node that has applied the revocation, and no connection outlives its token.
Once a revocation is acknowledged, no later request with the token succeeds at any node.
A stream ticket allows its pattern and nothing else, and ends with its token or its lifetime.
"""

from collections.abc import Awaitable, Sequence
from functools import partial
from random import Random
from typing import Final

import trio

from cluster.core.machine.access import state as access_state
from cluster.core.machine.access.secrets import parse_token
from cluster.core.server.caller import Caller
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.workloads.clients import Actor, ClientsWorkload, LoopingClient, RequestResult
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.errors import TremulaError
from tremula.events.event import Event
from tremula.values.units import as_duration

NUMBER_FROM: Final = 1_000  # each client number identifies a simulated host
OPERATORS, HOLDERS = 2, 3
NAMES: Final = ("red", "green", "blue")
LIFETIMES: Final = ("2s", "10s", "never")
GRANT: Final = "topics.read:feed.>"
PATTERN: Final = "feed.own"  # of a ticket
OTHER_PATTERN: Final = "feed.other"  # within the token's grant, but not the ticket's
TIMEOUT_MS: Final = 1_000
CHECK_EVERY_S: Final = 0.05
LAG_S: Final = 0.1
LEAVES_S: Final = 0.5
"""How long a connection may stay open after its token became invalid, to finish its requests."""


class Tokens(ClientsWorkload):
    """Runs operators, token holders, and a task that inspects the nodes."""

    def __init__(self, world: Environment, random: Random) -> None:
        numbers = range(NUMBER_FROM, NUMBER_FROM + OPERATORS)
        super().__init__(world, random, Operator, numbers)
        self.issued: list[str] = []  # every issued token
        self.by_name: dict[str, list[str]] = {name: [] for name in NAMES}
        self.revoked: set[str] = set()  # those whose revocation was acknowledged
        self.next_revocation = trio.Event()
        self.misuses: list[str] = []
        self.writes = 0  # made with tokens
        self._revoked_at: dict[str, int] = {}  # token id -> first index seen as revoked
        self._stale: dict[Caller, float] = {}  # when each was first seen with an invalid token
        first = NUMBER_FROM + OPERATORS
        holders = self.create(TokenHolder, range(first, first + HOLDERS))
        ticket_holder = TicketHolder(world, first + HOLDERS, self.fork_random(), self)
        self.has_certificates = True
        self.tasks += [*(holder.run for holder in holders), ticket_holder.run, self._watch]

    def check(self, events: Sequence[Event]) -> None:
        """Check that each token wrote only under its own prefix, and never after its revocation."""
        misuses = list(self.misuses)
        for event in events:
            actor = event.actor or ""
            if actor.startswith("token:") and event.topic == "hooks.kv.write_committed":
                name = actor.removeprefix("token:")
                if not (event.key or "").startswith(f"{name}/"):
                    misuses.append(f"{actor} wrote {event.key}")
                    break
        if misuses:
            raise Violation("; ".join(misuses))

    async def _watch(self) -> None:
        while True:
            await trio.sleep(CHECK_EVERY_S)
            for machine in self.world.machines.values():
                self.world.guard(lambda machine=machine: self._check_machine(machine))  # type: ignore[misc]

    def _check_machine(self, machine: Machine) -> None:
        node = machine.node
        if node is None or not machine.is_up or not machine.has_core:
            return
        snapshot = access_state.load_snapshot(node.machine.connection)
        index = node.machine.applied_index
        for token_id, holder in snapshot.tokens.items():
            if holder.row.is_revoked:
                self._revoked_at[token_id] = min(index, self._revoked_at.get(token_id, index))
            if self._revoked_at.get(token_id, index + 1) <= index and holder.row.over_ms is None:
                raise Violation(f"{machine.name}: the revoked token of {holder.row.name} is valid")
        for connection in [] if node.server is None else list(node.server.connections):
            self._check_connection(connection, snapshot)

    def _check_connection(self, connection: Caller, snapshot: access_state.AccessSnapshot) -> None:
        """Check that a connection does not keep serving a token that is no longer valid."""
        token = connection.credentials.token
        presented = None if token is None else parse_token(token)
        if presented is None or connection.rights is None or connection.is_leaving:
            return
        holder = snapshot.tokens.get(presented.id)
        if holder is None:  # the token of a node's own handlers; a revoked one would be listed
            return
        if holder.accepts(presented.hash, 0):
            self._stale.pop(connection, None)
            return
        now = trio.current_time()
        if now - self._stale.setdefault(connection, now) > LEAVES_S:
            raise Violation(f"a connection of {connection.principal} outlives its token")


class Operator(LoopingClient[Tokens]):
    """Manages tokens as an operator does with `cluster token`."""

    async def operate(self, client: TrioClient) -> None:
        random, name = self.random, self.random.choice(NAMES)
        chance, tokens = random.random(), client.tokens
        timeout_ms = self.timeout_ms()
        if chance < 0.4:
            grants = [f"keys.write:{name}/", f"keys.read:{name}/", GRANT]
            lifetime = random.choice(LIFETIMES)
            request = tokens.create(name, grants, expires=lifetime, timeout=as_duration(timeout_ms))
            self._record_token(await self.call(f"create {name} {lifetime}", request))
        elif chance < 0.7:
            overlap = random.choice(("0s", "1s"))
            request = tokens.rotate(name, overlap=overlap, timeout=as_duration(timeout_ms))
            self._record_token(await self.call(f"rotate {name} {overlap}", request))
        elif chance < 0.8:
            change = tokens.change(
                name, expires=random.choice(LIFETIMES), timeout=as_duration(timeout_ms)
            )
            await self.call(f"change {name}", change)
        else:
            self.world.faults.later(0.0, self._slow_down_a_node)
            issued = list(self.workload.by_name[name])
            response = await self.call(
                f"revoke {name}", tokens.revoke(name, timeout=as_duration(timeout_ms))
            )
            if response.is_ok:
                self.workload.revoked.update(issued)
                self.workload.next_revocation.set()
                self.workload.next_revocation = trio.Event()
        await trio.sleep(random.random())

    def _slow_down_a_node(self) -> None:
        """Let one node learn of the revocation later than the operator does."""
        stage = self.world.stage
        slow = self.random.choice(stage.names)
        for other in stage.others(slow):
            stage.delay(other, slow, LAG_S)
            stage.after(4 * LAG_S, partial(stage.delay, other, slow, 0.0))

    def _record_token(self, response: RequestResult) -> None:
        if response.is_ok:
            self.workload.issued.append(response.result["token"])
            self.workload.by_name[response.result["name"]].append(response.result["token"])


class TokenHolder(Actor[Tokens]):
    """Reads and writes with a series of tokens: mostly new ones, but also revoked ones."""

    async def run(self) -> None:
        """Use random recent tokens until stopped."""
        random, known = self.random, self.workload.issued
        while not self.workload.stopping:
            await trio.sleep(random.random() * 0.2)
            if not known:
                continue
            token = random.choice(known[-4:])
            with trio.move_on_after(random.uniform(0.5, 6.0)):
                async with self.world.open_client(self.number, random, token=token) as client:
                    await self._use(client, token)

    async def _use(self, client: TrioClient, token: str) -> None:
        while not self.workload.stopping:
            async with trio.open_nursery() as nursery:
                for name in NAMES:
                    nursery.start_soon(self._request, client, token, f"{name}/{self.number}")
            # Right after a revocation, a request is most likely to meet a node that lags.
            with trio.move_on_after(self.random.random() * 0.2):
                await self.workload.next_revocation.wait()

    async def _request(self, client: TrioClient, token: str, key: str) -> None:
        is_read, is_revoked = self.random.random() < 0.5, token in self.workload.revoked
        try:
            if is_read:
                await client.get(key, timeout=f"{TIMEOUT_MS}ms")
            else:
                await client.put(key, b"", timeout=f"{TIMEOUT_MS}ms")
                self.workload.writes += 1
        except TremulaError as error:
            self.record(f"{key}: {error.code}")
            return
        if is_revoked:
            self.workload.misuses.append(f"a revoked token {'read' if is_read else 'wrote'} {key}")


class TicketHolder(Actor[Tokens]):
    """Requests tickets with recent tokens, and uses them like a browser."""

    async def run(self) -> None:
        """Use one ticket after another until stopped."""
        random, connect = self.random, self.world.open_client
        while not self.workload.stopping:
            await trio.sleep(random.random() * 0.2)
            if not self.workload.issued:
                continue
            token, lifetime = random.choice(self.workload.issued[-2:]), random.choice(("1s", "1h"))
            with trio.move_on_after(random.uniform(2.0, 4.0)):
                try:
                    async with connect(self.number, random, token=token) as client:
                        ticket = await client.tokens.create_ticket(PATTERN, expires=lifetime)
                except TremulaError:
                    continue
                while not self.workload.stopping:
                    async with connect(self.number, random, token=ticket["ticket"]) as client:
                        await self._use(client, token, ticket["expires_ms"])
                    await trio.sleep(random.random() * 0.5)

    async def _use(self, client: TrioClient, token: str, expires_ms: int) -> None:
        is_revoked, was_expired = token in self.workload.revoked, self._has_passed(expires_ms)
        if not await _succeeds(
            client.request("events.kept", [1, PATTERN], timeout=f"{TIMEOUT_MS}ms")
        ):
            return
        if is_revoked:
            self.workload.misuses.append("a ticket outlives its token")
        if was_expired and self._has_passed(expires_ms):  # a clock may have been set back
            self.workload.misuses.append("a ticket outlives its lifetime")
        other = client.request("events.kept", [1, OTHER_PATTERN], timeout=f"{TIMEOUT_MS}ms")
        if await _succeeds(other):
            self.workload.misuses.append("a ticket allows another pattern")

    def _has_passed(self, wall_ms: int) -> bool:
        return all(machine.wall_ms() > wall_ms for machine in self.world.machines.values())


async def _succeeds(request: Awaitable[object]) -> bool:
    try:
        await request
    except TremulaError:
        return False
    return True
