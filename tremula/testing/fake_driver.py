"""A client of a `FakeState` without a socket, which therefore cannot reach a cluster."""

import time
from collections.abc import Sequence
from random import Random
from typing import Any, NoReturn

import msgpack

from tremula import protocol
from tremula.client.api.client import TrioClient
from tremula.client.blocking import BlockingClient
from tremula.client.connection.connector import Connector
from tremula.client.connection.dispatcher import Dispatcher
from tremula.client.connection.drivers.exchange import Request
from tremula.client.connection.options import ClientOptions
from tremula.client.facades.lifetime import Lifetime
from tremula.errors import TremulaError
from tremula.testing.fake_log import unsupported
from tremula.testing.fake_state import FakeState


def direct_client(state: FakeState) -> BlockingClient:
    return BlockingClient(_DirectLifetime(state), lambda client: client)


class _DirectDriver:
    """Implements `Driver`. It never waits, so it suits blocking code and every event loop."""

    def __init__(self, state: FakeState) -> None:
        options = ClientOptions()
        never_dialled = Connector([("fake", 0)], options, Random())
        self.dispatcher = Dispatcher(never_dialled, options, time.monotonic)
        self._state = state

    async def request(self, request: Request) -> Any:
        name, args, *_ = request
        try:
            return _as_received(self._state.execute(name, _as_received(args)))
        except TremulaError as error:
            return error

    async def request_all(self, requests: Sequence[Request]) -> list[Any]:
        return [await self.request(each) for each in requests]

    async def sleep(self, seconds: float) -> None:
        """Skip a backoff."""

    def send_oneway(self, name: str, args: list[Any]) -> None:
        self._state.execute(name, args)


class _DirectLifetime(Lifetime):
    def __init__(self, state: FakeState) -> None:
        super().__init__(_refuse_portal)
        self._client = TrioClient(_DirectDriver(state), Random())

    def direct(self, kind: object) -> TrioClient:
        return self._client


def _refuse_portal() -> NoReturn:
    raise unsupported("locks, leases, subscriptions and consumers")


def _as_received(value: object) -> Any:
    return msgpack.unpackb(protocol.encode(value))
