"""Resolving the host names of receivers.

A fake resolver returns only loopback addresses, of which 127.0.0.1 is the only one allowed.
"""

import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pytest
import trio

from hooks.outgoing.address_guard import networks
from hooks.outgoing.http_client import Forbidden, NotSent, Sender
from tests.harness.servers.receiver import running_receiver

ALLOWED = networks(["127.0.0.1/32"])
NAME = "receiver.test"


class FakeResolver(trio.abc.HostnameResolver):
    """A resolver that returns the next list of addresses for each query and repeats the last."""

    def __init__(self, *answers: Sequence[str]) -> None:
        self.answers = list(answers)
        self.queries: list[bytes | None] = []

    async def getaddrinfo(
        self, host: bytes | None, port: Any, family: int = 0, type: int = 0, *_: int, **__: int
    ) -> Any:
        self.queries.append(host)
        found = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if not found:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, type, 6, "", (address, int(port))) for address in found]

    async def getnameinfo(self, sockaddr: Any, flags: int) -> Any:
        raise NotImplementedError


@contextmanager
def resolving_to(*answers: Sequence[str]) -> Iterator[FakeResolver]:
    """Resolve every name with a `FakeResolver` resolver for the duration of the block."""
    names = FakeResolver(*answers)
    previous = trio.socket.set_custom_hostname_resolver(names)
    try:
        yield names
    finally:
        trio.socket.set_custom_hostname_resolver(previous)


def _at_name(url: str) -> str:
    return url.replace("127.0.0.1", NAME)


async def test_name_is_resolved_once_per_connection() -> None:
    """A changed DNS record affects neither a request nor the next one on the same connection."""
    with running_receiver() as receiver, resolving_to(["127.0.0.1"], ["127.0.0.2"]) as names:
        sender = Sender(ALLOWED)
        for _ in range(2):
            assert (await sender.post(_at_name(receiver.url), {}, b"{}")).is_success
        await sender.aclose()
    assert names.queries == [NAME.encode()]
    assert [each.headers["host"].partition(":")[0] for each in receiver.received] == [NAME] * 2


@pytest.mark.parametrize(
    "addresses", [["127.0.0.2"], ["127.0.0.1", "127.0.0.2"], ["127.0.0.2", "127.0.0.1"]]
)
async def test_one_blocked_address_blocks_the_name(addresses: list[str]) -> None:
    """If any address of a name is blocked, nothing is sent to any of them."""
    with running_receiver() as receiver, resolving_to(addresses):
        sender = Sender(ALLOWED)
        with pytest.raises(Forbidden, match=f"{NAME}: 127.0.0.2 is not a public address"):
            await sender.post(_at_name(receiver.url), {}, b"{}")
        await sender.aclose()
    assert receiver.received == []


@pytest.mark.parametrize("name", [NAME, "a" * 70 + ".test", "a..test"])
async def test_unresolvable_name_raises_not_sent(name: str) -> None:
    """A name that does not exist or is not a valid DNS name raises `NotSent`."""
    with resolving_to([]):
        sender = Sender(ALLOWED)
        with pytest.raises(NotSent, match=name[:8]):
            await sender.post(f"http://{name}/", {}, b"{}")
        await sender.aclose()


async def test_proxy_environment_variables_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """Proxy variables are ignored, since the guard would check the proxy, not the receiver."""
    with running_receiver() as proxy, running_receiver() as receiver, resolving_to(["127.0.0.1"]):
        for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
            monkeypatch.setenv(name, proxy.url)
        sender = Sender(ALLOWED)
        assert (await sender.post(_at_name(receiver.url), {}, b"{}")).is_success
        await sender.aclose()
    assert (len(proxy.received), len(receiver.received)) == (0, 1)
