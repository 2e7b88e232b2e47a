"""Write the directory of `cluster init`: a CA, an admin credential, and the files of each node.

Nothing that exists is overwritten, and a failed run removes what it has created.
"""

import os
import shlex
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from importlib.resources import files
from pathlib import Path
from typing import Final

from cluster.cli.deployment.layout import ADMIN, CA, NodeAddress, render_configuration
from cluster.core.config import ConfigError, load
from cluster.core.machine.access.secrets import generate_token, parse_token
from cluster.core.machine.access.state import NO_ROLE
from cluster.core.machine.initial_settings import format_token_hash
from cluster.core.members.peering import own_address
from cluster.core.security.certs import LEAF_DAYS_DEFAULT, create_ca, issue
from cluster.core.system.private_files import make_private_directory, write_private
from tremula.client.connection import environment
from tremula.net.identity import HolderKind

CONFIGURATION: Final = "node.toml"
UNIT: Final = "tremula.service"
ENVIRONMENT: Final = "env"
TOKEN: Final = "token"
TOKEN_HASH: Final = "token-hash"


def create_cluster(directory: Path, nodes: Sequence[NodeAddress], hosts: Sequence[str]) -> None:
    """Write the files of a new cluster. Every node's certificate is also valid for `hosts`."""
    with _new_directories(directory, [CA, ADMIN, *(node.name for node in nodes)]):
        create_ca(directory / CA, "tremula", datetime.now(UTC))
        _issue(directory, ADMIN, HolderKind.CLIENT, ())
        write_private(directory / ADMIN / ENVIRONMENT, _admin_environment(directory, nodes))
        token_hash = _write_token(directory / ADMIN) if nodes[0].has_gateway else None
        for node in nodes:
            text = render_configuration(node, nodes, hosts, joins=False, token_hash=token_hash)
            _write_node(directory, node, text, hosts)


def add_nodes(
    directory: Path,
    nodes: Sequence[NodeAddress],
    existing: Sequence[NodeAddress],
    hosts: Sequence[str],
) -> None:
    """Write the files of nodes that join the cluster of `existing`."""
    # A function must run the same way on every node.
    runtime = load(directory / existing[0].name / CONFIGURATION, {}).hooks.declarations
    with _new_directories(directory, [node.name for node in nodes]):
        for node in nodes:
            text = render_configuration(node, [*existing, node], hosts, joins=True, runtime=runtime)
            _write_node(directory, node, text, hosts)


def read_nodes(directory: Path) -> list[NodeAddress]:
    """Return the nodes in `directory` whose configuration has their address. Raises ConfigError."""
    nodes = []
    for path in sorted(directory.glob(f"*/{CONFIGURATION}")):
        config = load(path, {})
        peer = own_address(config)
        # A directory with another name was moved aside.
        if path.parent.name == config.node.name and not peer.is_unspecified:
            client = peer._replace(port=peer.port - 1)
            nodes.append(NodeAddress(config.node.name, client, config.gateway is not None))
    return nodes


def read_certificate_role(directory: Path) -> str | None:
    """Return the initial role of certificates, if `directory` has the files of a cluster."""
    for path in sorted(directory.glob(f"*/{CONFIGURATION}")):
        with suppress(ConfigError):  # it was edited, or belongs to the user of a container
            if (initial := load(path, {}).initial) is not None:
                return initial.certificate_role
    return NO_ROLE if (directory / ADMIN / ENVIRONMENT).exists() else None


@contextmanager
def _new_directories(parent: Path, names: Sequence[str]) -> Iterator[None]:
    """Create directories, and remove them if the block fails. Raises FileExistsError."""
    make_private_directory(parent)
    created = []
    try:
        for name in names:
            make_private_directory(parent / name, exist_ok=False)
            created.append(parent / name)
        yield
    except BaseException:
        for path in created:
            shutil.rmtree(path, ignore_errors=True)
        raise


def _write_node(directory: Path, node: NodeAddress, text: str, hosts: Sequence[str]) -> None:
    _issue(directory, node.name, HolderKind.NODE, (node.client.host, *hosts))
    write_private(directory / node.name / CONFIGURATION, text)
    write_private(directory / node.name / UNIT, files(__package__).joinpath(UNIT).read_text())
    (directory / node.name / UNIT).chmod(0o644)  # systemd warns about a private unit


def _write_token(folder: Path) -> str:
    """Write a new token, and its hash for configurations that are written by hand. Return that."""
    token = generate_token(os.urandom)
    credentials = parse_token(token)
    assert credentials is not None, "it was just generated"
    token_hash = format_token_hash(credentials)
    write_private(folder / TOKEN, f"{token}\n")
    write_private(folder / TOKEN_HASH, token_hash)  # a newline would reach an environment variable
    return token_hash


def _issue(directory: Path, name: str, kind: HolderKind, hosts: tuple[str, ...]) -> None:
    """Put a new certificate, its key and the CA's certificate in the holder's directory."""
    issued = issue(
        directory / CA, name, kind=kind, hosts=hosts, days=LEAF_DAYS_DEFAULT, now=datetime.now(UTC)
    )
    for path in (issued.key, issued.certificate):
        shutil.move(path, directory / name)
    shutil.copy(directory / CA / "ca.crt", directory / name)


def _admin_environment(directory: Path, nodes: Sequence[NodeAddress]) -> str:
    admin = directory.resolve() / ADMIN
    variables = {
        environment.ENDPOINTS: ",".join(str(node.client) for node in nodes),
        environment.CA: admin / "ca.crt",
        environment.CERTIFICATE: admin / f"{ADMIN}.crt",
        environment.KEY: admin / f"{ADMIN}.key",
    }
    lines = (f"export {name}={shlex.quote(str(value))}\n" for name, value in variables.items())
    return "# Source this file to use the cluster as its administrator.\n" + "".join(lines)
