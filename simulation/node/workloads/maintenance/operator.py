"""An operator who adds, promotes, removes and replaces members during the faults.

The operator completes one procedure at a time, as the runbooks describe: a voter whose
disk is lost is removed before its successor is added.
"""

from contextlib import suppress
from random import Random

import trio

from simulation.node.environment import Environment
from simulation.node.workloads import Workload
from tremula.client import TrioClient
from tremula.errors import TremulaError

NUMBER = 900  # each client number identifies a simulated host
TIMEOUT_MS = 2_000
RETRY_S = 0.2
CATCH_UP_TRIES = 25
NEW_NODES_MAX = 2
CHECKS_PER_S = 0.3
"""The minimum rate at which the operator checks for damaged disks."""
ALREADY_DONE_CODES = ("member_exists", "unknown_member", "member_votes")
"""Error codes that mean that an earlier attempt succeeded, although its response was lost."""


class Operator(Workload):
    """Changes the membership at the seed's rate.

    Every run checks that the final members have the same state.
    """

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random)
        self._is_done = False
        self._joined = 0
        self.tasks += [self._run]

    def is_done(self) -> bool:
        return self._is_done

    async def _run(self) -> None:
        world, random = self.world, self.random
        rate = max(world.options.membership_rate, CHECKS_PER_S)
        while True:
            await trio.sleep(min(random.expovariate(rate), 3.0))
            rotten = [machine for machine in world.machines.values() if machine.is_corrupt]
            if self.stopping and not rotten:
                break
            ended = [m.name for m in rotten if self.stopping or not m.is_up]
            if world.leader() is None:
                continue
            world.is_changing_members = True
            async with world.open_client(NUMBER, random) as client:
                if ended:
                    await self.replace(client, ended[0])
                elif not rotten and world.options.membership_rate:
                    await self._act(client)
            world.is_changing_members = False
        self._is_done = True

    async def _act(self, client: TrioClient) -> None:
        world, random = self.world, self.random
        leader = world.leader()
        if leader is None:
            return
        members = leader.core.members
        others = [name for name in members.voters if name != leader.name]
        absent = [name for name in world.machines if members.get(name) is None]
        choices = []
        if len(others) >= 2:
            choices += [self.remove, self.replace]
        if absent or self._joined < NEW_NODES_MAX:
            choices.append(self.add)
        if not choices:
            return
        act = random.choice(choices)
        if act != self.add:
            name = random.choice(others)
        elif absent and random.random() < 0.7:
            name = random.choice(absent)
        else:
            self._joined += 1
            name = f"j{self._joined}"
            world.add(name, joins=True).start()
        await act(client, name)

    async def add(self, client: TrioClient, name: str) -> None:
        """Add a running node as a learner, and promote it once it has caught up.

        If it does not catch up, remove it and add it again: after a power cut its former directory
        may have seemed intact.
        """
        while True:
            await self._request(
                client, "member.add", [name, self.world.site.addresses.current[name]]
            )
            if await self._request(client, "member.promote", [name], tries=CATCH_UP_TRIES):
                return
            await self.remove(client, name)

    async def remove(self, client: TrioClient, name: str) -> None:
        await self._request(client, "member.remove", [name])

    async def replace(self, client: TrioClient, name: str) -> None:
        """Wipe a node's disk, and replace the node with a new one of the same name."""
        machine = self.world.machines[name]
        while machine.is_alive:
            machine.crash(power=True)
            await machine.wait_exited()
        self.world.record(name, "is wiped")
        machine.wipe()
        machine.start()
        await self.remove(client, name)
        await self.add(client, name)

    async def _request(
        self, client: TrioClient, request: str, arguments: list[str], tries: int = 1_000_000
    ) -> bool:
        """Send a request until it succeeds, at most `tries` times."""
        for _ in range(tries):
            try:
                await client.request(request, arguments, timeout=f"{TIMEOUT_MS}ms")
                outcome = "done"
            except TremulaError as error:
                outcome = error.code
            self.world.record("operator", f"{request} {arguments[0]}: {outcome}")
            if outcome == "done" or outcome in ALREADY_DONE_CODES:
                return True
            if outcome == "member_leads":
                with suppress(TremulaError):  # the next try repeats it if necessary
                    await client.request("leader.transfer", [None], timeout=f"{TIMEOUT_MS}ms")
            await trio.sleep(RETRY_S)
        return False
