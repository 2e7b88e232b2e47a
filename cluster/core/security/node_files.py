"""A node's certificate, key and CA bundle, as the node and its child processes load them.

Files that load may still be wrong: another node's certificate, or a bundle without the node's own
CA. A reload refuses them if they fail a self-check that the files in use passed.

The self-check has two levels: whether clients would accept the files, and the stricter one of
whether peers would too.
"""

import ssl
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from cluster.core.security.certs import CertificateInfo, read_authorities, read_info
from cluster.core.security.self_check import certificate_problems
from tremula.net.identity import CertificateError
from tremula.net.reloading import Reloader
from tremula.net.tls import client_context, server_context


class NodeFiles(NamedTuple):
    """One consistent version of the three files."""

    server: ssl.SSLContext
    probes: ssl.SSLContext  # for the metrics port, where health probes need no client certificate
    client: ssl.SSLContext
    certificate: CertificateInfo | None  # None if only OpenSSL can parse it, which suffices
    authorities: Sequence[CertificateInfo]
    issuer: CertificateInfo | None  # the one of `authorities` that the certificate leads to
    suits_clients: bool  # the files pass the self-check for a node without peers
    suits_peers: bool  # they also pass that for a node with peers


def watch_node_files(node: str, ca: Path, certificate: Path, key: Path) -> Reloader[NodeFiles]:
    """Load the files of a node. Raises CertificateError if they are unusable."""
    files = (ca, certificate, key)
    return Reloader(files, partial(_load, node, files))


def _load(node: str, files: tuple[Path, Path, Path], previous: NodeFiles | None) -> NodeFiles:
    certificate = files[1]
    server, probes = server_context(*files), server_context(*files, for_probes=True)
    peer_problem = _problem(node, files, has_peers=True)
    client_problem = peer_problem and _problem(node, files, has_peers=False)
    if previous is not None:
        problem = None
        if previous.suits_peers:
            problem = peer_problem
        elif previous.suits_clients:
            problem = client_problem
        if problem:
            raise CertificateError(certificate, problem.removeprefix(f"{certificate}: "))
    try:
        info = read_info(certificate)
    except CertificateError:
        info = None
    trusted, issuer = read_authorities(server.get_ca_certs(binary_form=True), certificate)
    client = client_context(*files)
    # This is the default already. Setting any attribute stops the context from reloading its files
    # by itself, which would bypass the checks above.
    client.check_hostname = True
    return NodeFiles(
        server,
        probes,
        client,
        info,
        trusted,
        issuer,
        suits_clients=not client_problem,
        suits_peers=not peer_problem,
    )


def _problem(node: str, files: tuple[Path, Path, Path], *, has_peers: bool) -> str | None:
    try:
        return next(certificate_problems(*files, node=node, has_peers=has_peers), None)
    except CertificateError as error:
        return str(error)
