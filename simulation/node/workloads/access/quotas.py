"""A token that keeps running into its quota, while an operator rotates it and raises the quota.

`simulation/node/models/quotas.py` checks each of its operations.
"""

from collections.abc import Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final

import trio

from simulation.node.environment import Environment
from simulation.node.models import expect
from simulation.node.models.quotas import NAME, QuotaModel
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient
from tremula.client import TrioClient
from tremula.errors import TremulaError
from tremula.events.event import Event

NUMBER: Final = 1_700  # each client number identifies a simulated host
STEP_BYTES: Final = 1_500
KEY: Final = f"{NAME}/key"
TOPIC: Final = f"{NAME}.written"
GRANTS: Final = (f"keys.write:{NAME}/", f"topics.publish:{NAME}.>", f"schedules.write:{NAME}")


class Quotas(ClientsWorkload):
    """Runs one operator, which also writes with the token."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, MeteredClient, [NUMBER])
        self._model = QuotaModel()
        self.models = [self._model]
        self.has_certificates = True

    def check(self, events: Sequence[Event]) -> None:
        """Check that no event got past the model, as those of a series could."""
        published = sum(event.topic == TOPIC for event in events)
        expect("events that were charged", self._model.published, published)


class MeteredClient(LoopingClient[Quotas]):
    """Gets a new secret, raises the quota a little, and writes more than that."""

    _quota_bytes = STEP_BYTES
    _has_schedule = False

    async def operate(self, client: TrioClient) -> None:
        tokens = client.tokens
        response = await self.call("rotate", tokens.rotate(NAME, overlap="10s", expires="never"))
        if response.error == "unknown_token":
            await self.call("create", tokens.create(NAME, GRANTS, quota_bytes=STEP_BYTES))
        if not response.is_ok:
            return
        self._quota_bytes += STEP_BYTES
        await self.call("raise", tokens.change(NAME, quota_bytes=self._quota_bytes))
        token = response.result["token"]
        async with self.world.open_client(NUMBER + 1, self.random, token=token) as metered:
            with trio.move_on_after(3):
                for _ in range(4):
                    await self._write(metered)
        await trio.sleep(self.random.random())

    async def _write(self, client: TrioClient) -> None:
        payload = bytes(self.random.randrange(600))
        options = {"message_id": f"m{self.random.randrange(2)}"}
        requests: list[list[tuple[str, list[Any]]]] = [
            [("put", [KEY, payload])],
            [("delete", [KEY])],
            [("batch", [[["put", KEY, payload], ["put", KEY, b""]]])],
            [("publish", [TOPIC, None, payload, None, None, options])],
            [("publish", [TOPIC, None, payload, None, None])] * 3,  # sent as a series
        ]
        if not self._has_schedule:
            self._has_schedule = True
            effects = [["put", [KEY, b"fired"]]]
            requests = [[("schedule.add", [NAME, {"every_ms": 1_000}, effects, {"times": 3}])]]

        async def send(name: str, arguments: list[Any]) -> None:
            with suppress(TremulaError):  # the model sees each outcome
                await client.request(name, arguments)

        async with trio.open_nursery() as nursery:
            for request in self.random.choice(requests):
                nursery.start_soon(send, *request)
