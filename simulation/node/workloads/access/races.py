"""Requests whose targets an operator changes between their check and their apply.

A narrow token revokes its lease while the operator attaches a key to it, and cancels a job while
the operator moves it. Whichever comes first, the token never deletes a key that a veto rule keeps
or that is outside its grants, and never cancels a job of another queue.

A node checks permissions and veto rules when a request arrives, but the request is applied only
after its commit. A *narrow* token is one with only the few permissions in `GRANTS`.
"""

from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Final

import trio

from simulation.node.environment import Environment
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.events.event import Event, JobData

NUMBER: Final = 1_800  # each client number identifies a simulated host
NAME: Final = "racer"
"""The name of the token, of its queue, of the veto rule, and the folder of its keys."""
FOREIGN: Final = "raced"
KEPT: Final = f"{NAME}/keep/"
GRANTS: Final = (f"keys.write:{NAME}/", "leases.use", f"jobs.manage:{NAME}")
RACES: Final = 4  # on one connection
LEASE_TTL_MS: Final = 2_000
APART_S: Final = 0.01
"""The two requests of a race start at most this far apart, which is about one commit."""


class Races(ClientsWorkload):
    """Runs one operator, which also sends the requests of the token."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, Racer, [NUMBER])
        self.has_certificates = True

    def check(self, events: Sequence[Event]) -> None:
        """Check that no event of the token shows a forbidden change."""
        for event in (each for each in events if each.actor == f"token:{NAME}"):
            key = event.key or ""
            if event.topic == "hooks.kv.delete_committed" and key.startswith(KEPT):
                raise Violation(f"a revocation deleted {key}, which a veto rule keeps")
            if event.topic == "hooks.kv.delete_committed" and not key.startswith(f"{NAME}/"):
                raise Violation(f"a revocation deleted {key}, outside the grants of its token")
            if event.topic == "hooks.job.cancelled" and event.data[JobData.QUEUE] != NAME:
                raise Violation(f"a token cancelled job {event.data[JobData.ID]} of another queue")


class Racer(LoopingClient[Races]):
    """Sets the rule, gets a token, and runs the races."""

    _token: str | None = None

    async def operate(self, client: TrioClient) -> None:
        if self._token is None:
            self._token = await self._prepare(client)
            return
        async with self.world.open_client(NUMBER + 1, self.random, token=self._token) as narrow:
            with trio.move_on_after(3):
                for _ in range(RACES):
                    await self.random.choice((self._revoke, self._cancel))(client, narrow)
        await trio.sleep(self.random.random())

    async def _prepare(self, client: TrioClient) -> str | None:
        rule = {"name": NAME, "keys": KEPT, "operations": ["delete"], "require": "false"}
        if not (await self.send(client, "veto.set", rule)).is_ok:
            return None
        await self.send(client, "queue.define", FOREIGN)
        await self.send(client, "token.create", NAME, GRANTS)
        rotated = await self.send(client, "token.rotate", NAME)  # the first secret may be lost
        return rotated.result and rotated.result["token"]  # type: ignore[no-any-return]

    async def _revoke(self, operator: TrioClient, narrow: TrioClient) -> None:
        if lease := (await self.send(narrow, "lease.grant", LEASE_TTL_MS)).result:
            key = self.random.choice((KEPT, f"{FOREIGN}/", f"{NAME}/")) + str(lease)
            await self._race(
                lambda: self.send(operator, "put", key, b"", None, None, lease),
                lambda: self.send(narrow, "lease.revoke", lease),
            )

    async def _cancel(self, operator: TrioClient, narrow: TrioClient) -> None:
        if job := (await self.send(operator, "job.submit", NAME, NAME, b"")).result:
            await self._race(
                lambda: self.send(operator, "job.move", NAME, job[:1], FOREIGN),
                lambda: self.send(narrow, "job.cancel", NAME, job[:1]),
            )

    async def _race(self, *requests: Callable[[], Awaitable[object]]) -> None:
        async with trio.open_nursery() as nursery:
            for request in requests:
                nursery.start_soon(request)
                await trio.sleep(self.random.random() * APART_S)
