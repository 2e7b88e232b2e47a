"""Stream tickets that are created with tokens, and used at any node while those are revoked.

A ticket allows its pattern and nothing else, and ends with its token or its lifetime.
"""

from __future__ import annotations

from collections.abc import Awaitable
from random import Random
from typing import Final

import trio

from simulation.node.environment import Environment
from tremula.client import Client
from tremula.errors import TremulaError

GRANT: Final = "topics.read:feed.>"
PATTERN: Final = "feed.own"
OTHER_PATTERN: Final = "feed.other"  # within the token's grant, but not the ticket's
TIMEOUT_MS: Final = 1_000


class TicketHolder:
    """Requests tickets with recent tokens, and uses them like a browser."""

    def __init__(
        self, world: Environment, number: int, random: Random, issued: list[str], revoked: set[str]
    ) -> None:
        self._world = world
        self._number = number
        self._random = random
        self._issued = issued
        self._revoked = revoked
        self.misuses: list[str] = []
        self.stopping = False

    async def run(self) -> None:
        """Use one ticket after another until stopped."""
        random, connect = self._random, self._world.open_client
        while not self.stopping:
            await trio.sleep(random.random() * 0.2)
            if not self._issued:
                continue
            token, lifetime = random.choice(self._issued[-2:]), random.choice(("1s", "1h"))
            with trio.move_on_after(random.uniform(2.0, 4.0)):
                try:
                    async with connect(self._number, random, token=token) as client:
                        ticket = await client.tokens.create_ticket(PATTERN, expires=lifetime)
                except TremulaError:
                    continue
                while not self.stopping:
                    async with connect(self._number, random, token=ticket["ticket"]) as client:
                        await self._use(client, token, ticket["expires_ms"])
                    await trio.sleep(random.random() * 0.5)

    async def _use(self, client: Client, token: str, expires_ms: int) -> None:
        is_revoked, was_expired = token in self._revoked, self._has_passed(expires_ms)
        if not await _succeeds(client.request("events.kept", [1, PATTERN], timeout_ms=TIMEOUT_MS)):
            return
        if is_revoked:
            self.misuses.append("a ticket outlives its token")
        if was_expired and self._has_passed(expires_ms):  # a clock may have been set back
            self.misuses.append("a ticket outlives its lifetime")
        other = client.request("events.kept", [1, OTHER_PATTERN], timeout_ms=TIMEOUT_MS)
        if await _succeeds(other):
            self.misuses.append("a ticket allows another pattern")

    def _has_passed(self, wall_ms: int) -> bool:
        return all(machine.wall_ms() > wall_ms for machine in self._world.machines.values())


async def _succeeds(request: Awaitable[object]) -> bool:
    try:
        await request
    except TremulaError:
        return False
    return True
