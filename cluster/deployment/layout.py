"""Parse the nodes of `cluster init`, and render their configuration files.

Pure code, no I/O.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from cluster.config import values
from cluster.config.address import PORT_MAX, Address, checked_address, ip_address, parse_address

CA: Final = "ca"
ADMIN: Final = "admin"
CLIENT_PORT: Final = 7470
PORTS: Final = 3  # client, peer and HTTP, in this order
PORT_STEP: Final = 10  # between nodes that share a host
NODES_MAX: Final = 9
DATA_DIR: Final = "/var/lib/tremula"

_CONFIGURATION: Final = """\
# Node {name}. Relative paths start at the directory of this file.
# All keys: docs/reference/configuration.md. Check changes with `cluster config check --files FILE`.

[node]
name = "{name}"
{data_dir}

[cluster]
{cluster}

[listen]
client = {client}
peer = {peer}
http = {http}  # /metrics, /livez and /readyz

[tls]
ca = "ca.crt"
certificate = "{name}.crt"
key = "{name}.key"
"""
_INITIAL: Final = f"""
# Applied once, when the cluster forms. Later, use `cluster token` and `cluster retention`.
[initial]
admins = ["{ADMIN}"]
certificate_role = "none"
retention_max_age = "30d"
retention_max_bytes = 4_294_967_296  # 4 GiB
"""


class NodeAddress(NamedTuple):
    """A node's name, and the address at which clients reach it."""

    name: str
    client: Address

    @property
    def peer(self) -> Address:
        return self.client._replace(port=self.client.port + 1)

    def overlaps(self, other: Address) -> bool:
        """Return whether a node with this client address would need one of this node's ports."""
        return is_same_host(self.client, other) and abs(self.client.port - other.port) < PORTS


def is_same_host(one: Address, other: Address) -> bool:
    def canonical(host: str) -> object:
        return ip_address(host) or host.lower().removesuffix(".").replace("localhost", "127.0.0.1")

    return str(canonical(one.host)) == str(canonical(other.host))


def parse_nodes(texts: Iterable[str], existing: Sequence[NodeAddress] = ()) -> list[NodeAddress]:
    """Parse lists of `NAME=HOST[:PORT]`, or raise ValueError."""
    nodes = [*existing]
    for item in (item for text in texts for item in text.split(",")):
        name, _, host = (part.strip() for part in item.partition("="))
        if not host:
            raise ValueError(f"expected NAME=HOST or NAME=HOST:PORT, like a=10.0.0.1; got {item!r}")
        if problem := values.name_problem(name):
            raise ValueError(f"the name of a node: {problem}")
        if name.lower() in (CA, ADMIN):
            raise ValueError(f"the name {name} is reserved for a directory: choose another")
        if any(name.lower() == node.name.lower() for node in nodes):
            raise ValueError(f"there is already a node {name}")
        if len(nodes) - len(existing) == NODES_MAX:
            raise ValueError(f"expected at most {NODES_MAX} nodes; most clusters have 3 or 5")
        nodes.append(NodeAddress(name, _client_address(host, nodes)))
    for node in nodes:
        if node.client.is_loopback != nodes[0].client.is_loopback:
            raise ValueError(
                f"{node.name} and {nodes[0].name} cannot reach each other, because only one of them"
                " has a loopback address"
            )
    return nodes[len(existing) :]


def _client_address(text: str, others: Sequence[NodeAddress]) -> Address:
    if ":" in text and not text.endswith("]") and ip_address(text) is None:
        address = parse_address(text)
    else:
        address = checked_address(text, CLIENT_PORT)
        while any(node.overlaps(address) for node in others):
            address = address._replace(port=address.port + PORT_STEP)
    if address.is_unspecified:
        raise ValueError(f"others cannot connect to {address.host}: use the node's own address")
    if address.port + PORTS - 1 > PORT_MAX:
        raise ValueError(f"{address}: a node uses {PORTS} consecutive ports, up to {PORT_MAX}")
    if clash := next((node for node in others if node.overlaps(address)), None):
        raise ValueError(
            f"{address} is too close to {clash.client} of node {clash.name}: a node uses {PORTS}"
            " consecutive ports"
        )
    return address


def is_one_machine(nodes: Sequence[NodeAddress]) -> bool:
    """Return whether the nodes run on one machine, and so cannot share a `data_dir`."""
    first = nodes[0].client
    return first.is_loopback or (
        len(nodes) > 1 and all(is_same_host(first, node.client) for node in nodes)
    )


def render_configuration(node: NodeAddress, nodes: Sequence[NodeAddress], *, joins: bool) -> str:
    """Return the `node.toml` of `node`, which forms a cluster with the other nodes or joins it."""
    others = [each for each in nodes if each != node]
    if joins:
        cluster = f"join = [{', '.join(_quoted(each.peer) for each in others)}]"
    else:
        rows = (f'  {{ name = "{each.name}", address = {_quoted(each.peer)} }},' for each in nodes)
        cluster = "\n".join(("peers = [", *rows, "]"))
    data_dir = f'data_dir = "{DATA_DIR}"'
    if is_one_machine(nodes):
        data_dir = f'data_dir = "data"  # the systemd unit needs "{DATA_DIR}"'
    elif any(is_same_host(node.client, each.client) for each in others):
        data_dir = f'data_dir = "{DATA_DIR}/{node.name}"'
    # A DNS name may resolve to an address that this machine does not have, or to loopback.
    host, port = node.client
    host = host if node.client.is_loopback or ip_address(host) else "0.0.0.0"
    client, peer, http = (_quoted(Address(host, port + offset)) for offset in range(PORTS))
    text = _CONFIGURATION.format(
        name=node.name, data_dir=data_dir, cluster=cluster, client=client, peer=peer, http=http
    )
    return text if joins else text + _INITIAL


def _quoted(address: Address) -> str:
    return json.dumps(str(address), ensure_ascii=False)
