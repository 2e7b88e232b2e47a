"""Certificates that are revoked and replaced while they are in use and nodes crash.

Once a revocation is acknowledged, no later request with that key succeeds at any node, and the
holder's new key works.
"""

from collections.abc import Sequence
from random import Random
from typing import Final

import trio

from simulation.node.environment import Environment
from simulation.node.hosts import client_host
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.errors import Unauthorized
from tremula.events.event import Event
from tremula.values.units import as_duration

NUMBERS: Final = range(4_200, 4_206, 2)
"""The hosts of the operators. Each one's holder has the next number."""


class Revocations(ClientsWorkload):
    """Runs operators, each with the holder of a certificate."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, Revoker, NUMBERS)
        self.misuses: list[str] = []
        self.has_certificates = True

    def check(self, events: Sequence[Event]) -> None:
        if self.misuses:
            raise Violation("; ".join(self.misuses))


class Revoker(LoopingClient[Revocations]):
    """Gives the holder a new key, lets it connect, revokes the key, and tries it again."""

    async def operate(self, client: TrioClient) -> None:
        random, name = self.random, client_host(self.number + 1)
        key_id = self.world.site.links.key_ids[name] = random.randbytes(32).hex()
        async with self.world.open_client(self.number + 1, random) as holder:
            first = await self.call("use a new key", holder.put(name, b"", timeout="1s"))
            if first.error == Unauthorized.kind:
                self.workload.misuses.append(f"the new key of {name} is refused")
            revoke = client.tokens.revoke_certificate(
                name, key_id, timeout=as_duration(self.timeout_ms())
            )
            if not (await self.call(f"revoke {name}", revoke)).is_ok:
                return
            verb = random.choice(("read", "wrote"))
            if verb == "read":
                late = await self.call("get", holder.get(name, timeout="1s"))
            else:
                late = await self.call("put", holder.put(name, b"", timeout="1s"))
            if late.is_ok:
                self.workload.misuses.append(f"a revoked certificate {verb} {name}")
        await trio.sleep(random.random())
