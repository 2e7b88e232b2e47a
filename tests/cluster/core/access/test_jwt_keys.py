"""Tests for fetching and caching keys, against a provider on loopback."""

from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from typing import Any
from urllib.parse import urlsplit

import pytest
import trio
from trio.testing import MockClock

from cluster.core.access.jwt_keys import (
    COOLDOWN_S,
    DISCOVERY_PATH,
    FETCH_S,
    JWKS_BYTES_MAX,
    REFRESH_S,
    RETRY_S,
)
from tests.cluster.core.access.providers import (
    KEY,
    OTHER_KEY,
    LoggingProvider,
    ProviderServer,
    jwks,
    provider_server,
    signed_token,
)
from tests.cluster.served_node import served
from tests.harness.waiting import until
from tests.tremula.net.addresses import GOOD, resolving, unresponsive_server
from tremula.client import ClientOptions, open_trio_client
from tremula.errors import Unreachable


@pytest.fixture
def clock() -> MockClock:
    """A clock that runs in real time, and that a test can advance."""
    return MockClock(rate=1)


@asynccontextmanager
async def started(server: ProviderServer, **settings: Any) -> AsyncIterator[LoggingProvider]:
    """Run a node's provider that trusts the server."""
    defaults = {"issuer": (server.url,), "open_networks": ("127.0.0.1/32",)}
    provider = LoggingProvider(**{**defaults, **settings})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(provider.run)
        yield provider
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("discovers", [True, False])
async def test_keys_are_fetched_once(discovers: bool) -> None:
    """The first client waits for the first fetch, and later ones use the cache."""
    async with (
        provider_server() as server,
        started(server, jwks_url="" if discovers else f"{server.url}keys") as provider,
    ):
        for _ in range(3):
            assert await provider.accepts(signed_token(iss=server.url, kid="one"))
        assert server.requests == [DISCOVERY_PATH] * discovers + ["/keys"]
        assert [each.level for each in await provider.findings()] == ["ok"]


async def test_keys_load_if_the_first_address_drops_packets() -> None:
    """Both the discovery and the fetch reach the second address."""
    async with provider_server() as server:
        working, server.url = (GOOD, urlsplit(server.url).port or 0), "http://provider.test/"
        server.documents[DISCOVERY_PATH] = {"issuer": server.url, "jwks_uri": f"{server.url}keys"}
        with ExitStack() as stack, resolving(unresponsive_server(stack).getsockname(), working):
            async with started(server, open_networks=("127.0.0.0/8",)) as provider:
                assert await provider.accepts(signed_token(iss=server.url, kid="one"))
        assert server.requests == [DISCOVERY_PATH, "/keys"]


async def test_an_unknown_kid_causes_a_rate_limited_refresh(clock: MockClock) -> None:
    """A rotation takes effect at once, and random ids cannot flood the provider."""
    clock.rate = 0
    async with provider_server() as server, started(server) as provider:
        assert await provider.accepts(signed_token(iss=server.url, kid="one"))
        assert not await provider.accepts(signed_token(iss="https://other.example", kid="two"))
        server.documents["/keys"] = jwks(one=KEY, two=OTHER_KEY)
        assert await provider.accepts(signed_token(OTHER_KEY, iss=server.url, kid="two"))
        server.documents["/keys"] = jwks(three=KEY)
        for kid in ("x", "y", "three"):
            assert not await provider.accepts(signed_token(iss=server.url, kid=kid))
        assert server.requests.count("/keys") == 2
        clock.jump(COOLDOWN_S + 1)
        assert await provider.accepts(signed_token(iss=server.url, kid="three"))


async def test_a_stalled_provider_delays_only_unknown_keys(clock: MockClock) -> None:
    """Waiting clients share one fetch, which times out and leaves the cache in place."""
    async with provider_server() as server, started(server) as provider:
        token = signed_token(iss=server.url, kid="one")
        assert await provider.accepts(token)
        async with server.gate, trio.open_nursery() as nursery:
            for kid in "abc":
                nursery.start_soon(provider.accepts, signed_token(iss=server.url, kid=kid))
            await until(lambda: server.requests.count("/keys") == 2)
            assert await provider.accepts(token)
            clock.jump(FETCH_S)
        assert server.requests.count("/keys") == 2
        assert "did not respond" in provider.lines[0]["problem"]
        assert await provider.accepts(token)


async def test_the_cache_outlasts_an_outage_and_drops_withdrawn_keys(clock: MockClock) -> None:
    """Both happen in the background, without a token that causes a fetch."""
    async with provider_server() as server, started(server) as provider:
        token = signed_token(iss=server.url, kid="one")
        assert await provider.accepts(token)
        server.documents["/keys"] = 503
        clock.jump(REFRESH_S)
        await until(lambda: provider.lines)
        assert await provider.accepts(token)
        (finding,) = await provider.findings()
        assert (finding.level, "status 503" in finding.detail) == ("warning", True)
        with pytest.raises(Unreachable):  # the key may be new
            await provider.authenticate(signed_token(OTHER_KEY, iss=server.url, kid="two"), ())
        forged = signed_token(OTHER_KEY, iss=server.url, kid="one")
        assert await provider.authenticate(forged, ()) is None
        server.documents["/keys"] = jwks(two=OTHER_KEY)
        clock.jump(RETRY_S)
        await until(lambda: provider.lines[-1]["message"] == "loaded the JWT keys")
        assert not await provider.accepts(token)


@pytest.mark.parametrize(
    ("path", "document", "problem"),
    [
        (DISCOVERY_PATH, 302, "status 302"),
        (DISCOVERY_PATH, {"issuer": "https://other.example"}, "which jwt.issuer must equal"),
        ("/keys", [], "not a JSON object"),
        ("/keys", {"padding": "x" * JWKS_BYTES_MAX}, "not a JSON object of at most"),
        ("/keys", {"keys": 7}, "expected a JWKS"),
        ("/keys", {"keys": [7, {}, {"kty": "EC"}, {"kty": "oct", "k": "AA"}]}, "no public key"),
    ],
)
async def test_a_bad_document_is_reported(path: str, document: Any, problem: str) -> None:
    """The log and doctor name the cause."""
    async with provider_server() as server:
        server.documents[path] = document
        async with started(server) as provider:
            assert not await provider.accepts(signed_token(iss=server.url))
            (finding,) = await provider.findings()
            assert (finding.level, problem in finding.detail) == ("problem", True)
            assert problem in provider.lines[0]["problem"]


async def test_the_address_guard_applies() -> None:
    """A private address must be opened, and the message names the setting."""
    async with provider_server() as server, started(server, open_networks=()) as provider:
        assert not await provider.accepts(signed_token(iss=server.url))
        assert "jwt.open_networks" in provider.lines[0]["problem"]
        assert server.requests == []


async def test_a_client_outlasts_an_outage_of_the_provider() -> None:
    """Its request waits for a node that has the keys, instead of failing as unauthorized."""
    async with provider_server() as server:
        keys, server.documents["/keys"] = server.documents["/keys"], 503
        options = ClientOptions(token=signed_token(iss=server.url, roles=["reader"]))
        async with (
            started(server) as provider,
            served(provider=provider) as port,
            open_trio_client([("127.0.0.1", port.port)], options=options) as client,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(client.get, "k")
            await until(lambda: any(line.get("reason") == "no_keys" for line in provider.lines))
            server.documents["/keys"] = keys
