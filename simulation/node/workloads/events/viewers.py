"""Viewers: subscriptions to one key, each with its own ticket, on a connection that they share.

A viewer gets exactly the events of its key, in order, whether it follows the end of the log or
starts far behind it. It gets none that was published after its token was revoked.
"""

from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final

import trio

from pubsub.subscription import KEY_SCAN_EVENTS_MAX
from simulation.node.environment import Environment
from simulation.node.workloads.clients import Actor, ClientsWorkload, LoopingClient
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.client.api.events.subscription import Subscription
from tremula.effects import publish
from tremula.errors import Compacted, TremulaError, Unauthorized
from tremula.events.event import Event
from tremula.values.units import as_duration

NUMBER_FROM: Final = 3_700  # each client number identifies a simulated host
TOPIC: Final = "rooms"
KEYS: Final = ("4", "42", "421")
LARGE_SHARE: Final = 0.05  # of the batches, which make a reader search the index
REVOKED_SHARE: Final = 0.4


@dataclass(slots=True)
class View:
    """The events that one subscription has delivered."""

    key: str
    after: int
    position: int = 0  # up to which it claims to have delivered everything
    revisions: list[int] = field(default_factory=list)
    forbidden_from: int | None = None  # an event that was published after the revocation


class Viewers(ClientsWorkload):
    """Runs a publisher, and a gateway with several viewers."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, Publisher, [NUMBER_FROM])
        self.views: list[View] = []
        self.has_certificates = True
        self.tasks.append(Gateway(world, NUMBER_FROM + 1, self.fork_random(), self).run)

    def check(self, events: Sequence[Event]) -> None:
        """Compare each view with the log."""
        for view in self.views:
            expected = [
                event.revision
                for event in events
                if (event.topic, event.key) == (TOPIC, view.key)
                and view.after < event.revision <= view.position
            ]
            if view.revisions != expected:
                raise Violation(f"a viewer of a key got other events than {expected}: {view}")
            if view.forbidden_from is not None and view.forbidden_from in view.revisions:
                raise Violation(f"a viewer outlives its token: {view}")


class Publisher(LoopingClient[Viewers]):
    """Publishes batches with several keys, and sometimes with many events that no viewer wants."""

    async def operate(self, client: TrioClient) -> None:
        keys = self.random.choices(KEYS, k=self.random.randint(1, 6))
        if self.random.random() < LARGE_SHARE:
            keys[1:1] = ["other"] * KEY_SCAN_EVENTS_MAX
        batch = [publish(TOPIC, b"", key=key) for key in keys]
        request = client.publish_batch(batch, timeout=as_duration(self.timeout_ms()))
        await self.call(f"publish {len(batch)}", request)


class Gateway(Actor[Viewers]):
    """Creates tickets, and serves their viewers on one connection."""

    _tokens = 0

    async def run(self) -> None:
        """Open a new connection now and then: a clock's jump may let its first ticket expire."""
        async with self.world.open_client(self.number, self.random) as admin:
            while not self.workload.stopping:
                await trio.sleep(self.random.random() * 0.1)
                with trio.move_on_after(self.random.uniform(2.0, 6.0)):
                    await self._serve(admin)

    async def _serve(self, admin: TrioClient) -> None:
        try:
            opener = (await admin.tokens.create_ticket(TOPIC, expires="1h"))["ticket"]
        except TremulaError:
            return
        connect = self.world.open_client
        async with (
            connect(self.number, self.random, token=opener, shares_tickets=True) as shared,
            trio.open_nursery() as nursery,
        ):
            for key in KEYS:
                nursery.start_soon(self._view_repeatedly, admin, shared, key)

    async def _view_repeatedly(self, admin: TrioClient, shared: TrioClient, key: str) -> None:
        while not self.workload.stopping:
            await trio.sleep(self.random.random() * 0.2)
            self._tokens += 1
            name = f"viewer-{self._tokens}"
            try:
                token = (await admin.tokens.create(name, [f"topics.read:{TOPIC}"]))["token"]
                async with self.world.open_client(self.number, self.random, token=token) as client:
                    ticket = await client.tokens.create_ticket(TOPIC, key=key, expires="1h")
            except TremulaError:
                continue
            view = View(key, self.random.choice((0, ticket["revision"])))
            self.workload.views.append(view)
            with trio.move_on_after(self.random.uniform(0.5, 3.0)):
                async with trio.open_nursery() as nursery:
                    if self.random.random() < REVOKED_SHARE:
                        nursery.start_soon(self._revoke, admin, name, view)
                    await self._view(shared, ticket["ticket"], view)

    async def _view(self, shared: TrioClient, ticket: str, view: View) -> None:
        credits = self.random.choice((2, 64))
        with closing(_TicketSubscription(shared, ticket, view, credits)) as events:
            try:
                async for event in events:
                    view.revisions.append(event.revision)
                    view.position = event.revision
            except (Compacted, Unauthorized) as error:
                self.record(f"the view of {view.key} ends: {error.code}")
            finally:
                view.position = events.position or 0

    async def _revoke(self, admin: TrioClient, name: str, view: View) -> None:
        await trio.sleep(self.random.random() * 0.5)
        with suppress(TremulaError):
            await admin.tokens.revoke(name)
            view.forbidden_from = await admin.publish(TOPIC, b"", key=view.key)


class _TicketSubscription(Subscription):
    def __init__(self, shared: TrioClient, ticket: str, view: View, credits: int) -> None:
        self._ticket = ticket
        super().__init__(shared.dispatcher, TOPIC, view.after + 1, credits, key=view.key)

    def _arguments(self, credits: int) -> list[Any]:
        return [*super()._arguments(credits), self._ticket]
