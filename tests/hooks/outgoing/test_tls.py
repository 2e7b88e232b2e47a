"""Webhooks over TLS: the sender connects to the checked address and still verifies the name."""

import ssl
from datetime import UTC, datetime
from pathlib import Path

import pytest

from cluster.core.security.certs import create_ca, issue
from hooks.outgoing.address_guard import networks
from hooks.outgoing.http_client import NotSent, Sender
from tests.harness.servers.receiver import LOOPBACK, running_receiver
from tremula.net.identity import HolderKind


def serving(folder: Path, host: str) -> ssl.SSLContext:
    """Return a server context with a certificate for `host`."""
    now = datetime.now(UTC)
    create_ca(folder, "tests", now)
    issue(folder, "server", kind=HolderKind.NODE, hosts=(host,), days=1, now=now)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "server.crt", folder / "server.key")
    return context


@pytest.mark.parametrize(
    ("host", "trusts", "problem"),
    [
        ("localhost", True, None),
        ("other.example", True, "certificate is not valid for 'localhost'"),
        ("localhost", False, "certificate verify failed"),
    ],
)
async def test_receiver_needs_a_trusted_certificate_for_its_name(
    host: str, trusts: bool, problem: str | None, tmp_path: Path
) -> None:
    """A request is sent only if a trusted CA issued the receiver's certificate for its name."""
    context = serving(tmp_path, host)
    trusted = ssl.create_default_context(cafile=str(tmp_path / "ca.crt")) if trusts else None
    with running_receiver(tls=context) as receiver:
        sender = Sender(networks([*LOOPBACK, "::1/128"]), trusted)
        try:
            if problem is None:
                assert (await sender.post(receiver.url, {}, b"{}")).is_success
            else:
                with pytest.raises(NotSent, match=problem):
                    await sender.post(receiver.url, {}, b"{}")
        finally:
            await sender.aclose()
        assert len(receiver.received) == (problem is None)
