"""Whether others who know the same authority would take the certificate of a node.

The node's files shake hands with themselves, in memory and by the very contexts that serve and
dial: what OpenSSL would tell a client or a peer is told before there is one.
"""

import ssl
from collections.abc import Iterator
from pathlib import Path

from cluster.security.certs import facts
from cluster.security.identity import Kind
from cluster.security.tls import client_context, server_context
from cluster.security.tls_errors import explained

FLIGHTS = 2  # of each side: more than TLS 1.3 needs


def certificate_problems(
    ca: Path, certificate: Path, key: Path, *, node: str, has_peers: bool
) -> Iterator[str]:
    """What is wrong with the certificate of `node`; a CertificateError if a file is unusable."""
    calling, called = client_context(ca, certificate, key), server_context(ca, certificate, key)
    calling.check_hostname = False  # which names are dialled, nobody knows here
    called.verify_mode = ssl.CERT_NONE
    as_server = _refusal(calling, called)
    calling.verify_mode, called.verify_mode = ssl.CERT_NONE, ssl.CERT_REQUIRED
    as_client = _refusal(calling, called)
    if as_server:
        yield f"{certificate}: whoever calls the node would refuse it: {as_server}"
    elif as_client and has_peers:
        yield f"{certificate}: whoever is called with it would refuse it: {as_client}"
    if not has_peers:
        return
    seen = facts(certificate)
    if (seen.name, seen.kind) != (node, Kind.NODE):
        yield (
            f"{certificate}: other nodes want the common name {node!r} and the organizational unit "
            f"{Kind.NODE.value!r}, it has {seen.name!r} and {seen.kind!r}"
        )
    if node not in seen.hosts:
        yield f"{certificate}: {node!r} is not among its DNS names, where other nodes look for it"


def _refusal(calling: ssl.SSLContext, called: ssl.SSLContext) -> str | None:
    """What one of the two has against the other's certificate."""
    to_called, to_calling = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = calling.wrap_bio(to_calling, to_called)
    server = called.wrap_bio(to_called, to_calling, server_side=True)
    for side in (client, server) * FLIGHTS:
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            return explained(error, side)
    return None
