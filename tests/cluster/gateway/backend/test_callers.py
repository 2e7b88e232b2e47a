"""The gateway's client for each token: opening, caching and eviction."""

import asyncio
from collections import Counter
from collections.abc import Coroutine
from typing import Any, cast

import pytest
from starlette.requests import HTTPConnection

from cluster.gateway.backend.callers import VERIFICATIONS_MAX, Callers, token_of
from tremula.client.asyncio import AsyncioClient
from tremula.errors import Overloaded, Unauthorized


class Nodes:
    """A fake cluster that accepts tokens containing "good", and counts its open clients."""

    def __init__(self) -> None:
        self.opened: Counter[str] = Counter()
        self.open: Counter[str] = Counter()
        self.revoked: set[str] = set()
        self.responding = asyncio.Event()
        self.responding.set()

    def client(self, token: str) -> AsyncioClient:
        self.opened[token] += 1
        self.open[token] += 1
        return cast("AsyncioClient", _Client(self, token))


class _Client:
    def __init__(self, nodes: Nodes, token: str) -> None:
        self._nodes, self._token = nodes, token

    async def request(self, name: str, *_: Any, **__: Any) -> str:
        await self._nodes.responding.wait()
        if "good" not in self._token or self._token in self._nodes.revoked:
            raise Unauthorized(f"{self._token} is not known")
        return name

    async def aclose(self) -> None:
        self._nodes.open -= Counter([self._token])


def run(main: Coroutine[Any, Any, None]) -> None:
    """Run a test under asyncio, which the gateway uses."""
    asyncio.run(main)


def test_an_invalid_token_evicts_no_client() -> None:
    """An invalid token is refused each time, and the other tokens keep their clients."""

    async def main() -> None:
        nodes = Nodes()
        callers = Callers(nodes.client, 2, 1)
        async with callers.caller("good1"):
            pass
        for number in range(5):
            with pytest.raises(Unauthorized) as refusal:
                async with callers.caller(f"bad{number}"):
                    pass
            assert "bad" not in str(refusal.value)
        async with callers.caller("good1"):
            pass
        assert nodes.opened["good1"] == 1
        await callers.aclose()
        assert not nodes.open

    run(main())


def test_a_client_that_was_opened_before_a_renewal_is_not_cached() -> None:
    """It has the old list of nodes, and could not fail over to the new ones."""

    async def main() -> None:
        nodes = Nodes()

        def open_client(token: str) -> AsyncioClient:
            if not nodes.opened:
                callers.renew()
            return nodes.client(token)

        callers = Callers(open_client, 2, 1)
        async with callers.caller("good"):
            pass
        assert nodes.opened["good"] == 2
        await callers.aclose()
        assert not nodes.open

    run(main())


def test_streams_keep_their_client_and_an_idle_one_is_evicted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If all clients stay in use, the next caller must retry."""
    monkeypatch.setattr("cluster.gateway.backend.callers.CAPACITY_WAIT_S", 0.01)

    async def main() -> None:
        nodes = Nodes()
        callers = Callers(nodes.client, 2, 1)
        async with callers.caller("good-stream"):
            for name in ("good1", "good2", "good3"):
                async with callers.caller(name):
                    pass
            async with callers.caller("good3"):
                with pytest.raises(Overloaded):
                    async with callers.caller("good4"):
                        pass
        assert nodes.opened["good-stream"] == 1
        await callers.aclose()
        assert not nodes.open

    run(main())


def test_more_tenants_than_clients_take_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    """None is refused, and none loses its client before it has used it."""
    monkeypatch.setattr("cluster.gateway.backend.callers.CAPACITY_WAIT_S", 60)
    monkeypatch.setattr("cluster.gateway.backend.callers.VERIFY_TIMEOUT_MS", 60_000)

    async def main() -> None:
        nodes = Nodes()
        callers = Callers(nodes.client, 2, 1)

        async def request(token: str) -> None:
            async with callers.caller(token):
                await asyncio.sleep(0)

        await asyncio.gather(*(request(f"good{n}") for n in range(3 * VERIFICATIONS_MAX)))
        assert set(nodes.opened.values()) == {1}
        await callers.aclose()

    run(main())


def test_concurrent_requests_share_one_authentication(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only some tokens are verified at a time. A limited number of others wait for their turn."""
    monkeypatch.setattr(
        "cluster.gateway.backend.callers.VERIFICATIONS_WAITING_MAX", VERIFICATIONS_MAX
    )
    monkeypatch.setattr("cluster.gateway.backend.callers.VERIFICATIONS_MAX", 2)

    async def main() -> None:
        nodes = Nodes()
        nodes.responding.clear()
        callers = Callers(nodes.client, 2 * VERIFICATIONS_MAX, 1)

        async def authenticate(token: str) -> None:
            async with callers.caller(token):
                pass

        tasks = [
            asyncio.create_task(authenticate(f"good{n // 2}")) for n in range(2 * VERIFICATIONS_MAX)
        ]
        await asyncio.sleep(0)
        with pytest.raises(Overloaded):
            await authenticate("good-late")
        # Waiting JWTs do not lock out one of the cluster's own tokens.
        tasks.append(asyncio.create_task(authenticate("trm_good")))
        await asyncio.sleep(0)
        nodes.responding.set()
        await asyncio.gather(*tasks)
        assert set(nodes.opened.values()) == {1}
        await callers.aclose()

    run(main())


def test_a_token_that_is_revoked_loses_its_client() -> None:
    """A later request with that token is authenticated again, and soon refused."""

    async def main() -> None:
        nodes = Nodes()
        callers = Callers(nodes.client, 2, 1)

        async def revoke_during_request() -> None:
            async with callers.caller("good") as caller:
                nodes.revoked.add("good")
                await caller.client.request("status")

        with pytest.raises(Unauthorized):
            await revoke_during_request()
        assert not callers.is_known("good")
        with pytest.raises(Unauthorized):
            async with callers.caller("good"):
                pass
        await callers.aclose()
        assert not nodes.open

    run(main())


def test_unused_clients_are_closed() -> None:
    """Idle clients are closed after a while, but an open stream keeps its client."""

    async def main() -> None:
        nodes = Nodes()
        callers = Callers(nodes.client, 9, 1)
        async with callers.caller("good-stream"):
            async with callers.caller("good"):
                pass
            callers.close_unused()
            assert callers.is_known("good")
            callers.close_unused()
            assert not callers.is_known("good")
            assert callers.is_known("good-stream")
        await callers.aclose()
        assert not nodes.open

    run(main())


@pytest.mark.parametrize(
    ("kind", "header", "offered", "token"),
    [
        ("http", None, (), ""),
        ("http", "bearer  abc ", (), "abc"),
        ("http", None, ("tremula", "bearer.abc"), ""),
        ("websocket", None, ("tremula", "bearer.a.b.c"), "a.b.c"),
        ("websocket", "Bearer abc", ("tremula",), "abc"),
        ("http", "Basic YTpi", (), None),
        ("http", "Bearer", (), None),
        ("http", "Bearer \xe4", (), None),
        ("websocket", None, ("bearer.",), None),
    ],
)
def test_token_is_read_from_the_request(
    kind: str, header: str | None, offered: tuple[str, ...], token: str | None
) -> None:
    """A token is read from the header or from a WebSocket's subprotocols. None means refused."""
    headers = [] if header is None else [(b"authorization", header.encode("latin-1"))]
    scope = {"type": kind, "headers": headers, "subprotocols": offered, "query_string": b""}
    connection = HTTPConnection(scope)
    if token is None:
        with pytest.raises(Unauthorized):
            token_of(connection)
    else:
        assert token_of(connection) == token
