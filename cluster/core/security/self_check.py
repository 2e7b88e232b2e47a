"""Check whether peers and clients that trust the same CA would accept a node's certificate.

The node performs a TLS handshake with itself, in memory and with its real server and client
contexts. This reveals OpenSSL's errors before any client or peer connects.
"""

import ssl
from collections.abc import Iterator
from pathlib import Path

from cluster.core.security.certs import read_info
from tremula.net.identity import HolderKind
from tremula.net.tls import client_context, server_context
from tremula.net.tls_errors import explain_error

FLIGHTS = 2  # per side; more than TLS 1.3 needs


def certificate_problems(
    ca: Path, certificate: Path, key: Path, *, node: str, has_peers: bool
) -> Iterator[str]:
    """Yield the problems with a node's certificate. Raises CertificateError for unusable files."""
    client_tls = client_context(ca, certificate, key)
    server_tls = server_context(ca, certificate, key)
    client_tls.check_hostname = False  # the names that others will dial are unknown here
    server_tls.verify_mode = ssl.CERT_NONE
    as_server = _handshake_error(client_tls, server_tls)
    client_tls.verify_mode, server_tls.verify_mode = ssl.CERT_NONE, ssl.CERT_REQUIRED
    as_client = _handshake_error(client_tls, server_tls)
    if as_server:
        yield f"{certificate}: clients of the node would refuse it: {as_server}"
    elif as_client and has_peers:
        yield f"{certificate}: peers that the node dials would refuse it: {as_client}"
    if not has_peers:
        return
    info = read_info(certificate)
    if (info.name, info.kind) != (node, HolderKind.NODE):
        yield (
            f"{certificate}: other nodes expect the common name {node!r} and the organizational "
            "unit "
            f"{HolderKind.NODE.value!r}, it has {info.name!r} and {info.kind!r}"
        )
    if node not in info.hosts:
        yield f"{certificate}: {node!r} is not among its DNS names, where other nodes look for it"


def _handshake_error(client_tls: ssl.SSLContext, server_tls: ssl.SSLContext) -> str | None:
    """Perform a handshake in memory, and return the reason if it fails."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_tls.wrap_bio(to_client, to_server)
    server = server_tls.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server) * FLIGHTS:
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            return explain_error(error, side)
    return None
