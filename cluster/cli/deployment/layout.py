"""Parse the nodes of `cluster init`, and render their configuration files.

Pure code, no I/O.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from cluster.core.config import values
from tremula.net.address import PORT_MAX, Address, checked_address, ip_address, parse_address

CA: Final = "ca"
ADMIN: Final = "admin"
CLIENT_PORT: Final = 7470
PORTS: Final = 3  # client, peer and HTTP, in this order; the gateway has the next one
PORT_STEP: Final = 10  # between nodes that share a host
NODES_MAX: Final = 9
DATA_DIR: Final = "/var/lib/tremula"

_CONFIGURATION: Final = """\
# Node {name}. Relative paths start at the directory of this file.
# `cluster docs configuration` lists all keys. Check changes: `cluster config check --files FILE`.
{runtime}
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
_GATEWAY: Final = """
# The HTTP API and the dashboard.
[gateway]
listen = {listen}
hosts = {hosts}  # the names that clients may use, besides IP addresses
certificate = "{name}.crt"
key = "{name}.key"
"""
_RUNTIME: Final = """
# How Python hooks and jobs run; see `cluster docs workers`.
{keys}"""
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
    has_gateway: bool = False

    @property
    def peer(self) -> Address:
        return self.client._replace(port=self.client.port + 1)

    @property
    def gateway_url(self) -> str | None:
        address = self.client._replace(port=self.client.port + PORTS)
        return f"https://{address}" if self.has_gateway else None

    @property
    def ports(self) -> range:
        count = PORTS + 1 if self.has_gateway else PORTS
        return range(self.client.port, self.client.port + count)

    def overlaps(self, other: NodeAddress) -> bool:
        """Return whether the other node needs one of this node's ports."""
        return is_same_host(self.client, other.client) and bool({*self.ports} & {*other.ports})


def is_same_host(one: Address, other: Address) -> bool:
    def canonical(host: str) -> object:
        return ip_address(host) or host.lower().removesuffix(".").replace("localhost", "127.0.0.1")

    return str(canonical(one.host)) == str(canonical(other.host))


def parse_nodes(
    texts: Iterable[str], existing: Sequence[NodeAddress], *, has_gateway: bool
) -> list[NodeAddress]:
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
        nodes.append(_assign_ports(name, host, nodes, has_gateway=has_gateway))
    for node in nodes:
        if node.client.is_loopback != nodes[0].client.is_loopback:
            raise ValueError(
                f"{node.name} and {nodes[0].name} cannot reach each other, because only one of them"
                " has a loopback address"
            )
    return nodes[len(existing) :]


def _assign_ports(
    name: str, text: str, others: Sequence[NodeAddress], *, has_gateway: bool
) -> NodeAddress:
    if ":" in text and not text.endswith("]") and ip_address(text) is None:
        node = NodeAddress(name, parse_address(text), has_gateway)
    else:
        node = NodeAddress(name, checked_address(text, CLIENT_PORT), has_gateway)
        while any(map(node.overlaps, others)):
            node = node._replace(client=node.client._replace(port=node.client.port + PORT_STEP))
    address, count = node.client, len(node.ports)
    if address.is_unspecified:
        raise ValueError(f"others cannot connect to {address.host}: use the node's own address")
    if node.ports[-1] > PORT_MAX:
        raise ValueError(f"{address}: a node uses {count} consecutive ports, up to {PORT_MAX}")
    if clash := next(filter(node.overlaps, others), None):
        raise ValueError(
            f"{address} is too close to {clash.client} of node {clash.name}: a node uses {count}"
            " consecutive ports"
        )
    return node


def is_one_machine(nodes: Sequence[NodeAddress]) -> bool:
    """Return whether the nodes run on one machine, and so cannot share a `data_dir`."""
    first = nodes[0].client
    return first.is_loopback or (
        len(nodes) > 1 and all(is_same_host(first, node.client) for node in nodes)
    )


def render_configuration(
    node: NodeAddress,
    nodes: Sequence[NodeAddress],
    hosts: Sequence[str],
    *,
    joins: bool,
    runtime: Mapping[str, object] | None = None,
    token_hash: str | None = None,
) -> str:
    """Return the `node.toml` of `node`, which forms a cluster with the other nodes or joins it.

    `hosts` are the further names in its certificate, and `runtime` has the project's settings.
    """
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
    keys = "".join(f"{key} = {json.dumps(value)}\n" for key, value in (runtime or {}).items())
    text = _CONFIGURATION.format(
        name=node.name,
        data_dir=data_dir,
        cluster=cluster,
        client=client,
        peer=peer,
        http=http,
        runtime=_RUNTIME.format(keys=keys) if keys else "",
    )
    if node.has_gateway:
        names = _gateway_hosts([node.client.host, *hosts])
        listen = _quoted(Address(host, port + PORTS))
        text += _GATEWAY.format(name=node.name, listen=listen, hosts=json.dumps(names))
    if not joins:
        text += _INITIAL
    if token_hash is not None:
        text += f'admin_token_hash = "{token_hash}"\n'
    return text


def _gateway_hosts(hosts: Iterable[str]) -> list[str]:
    """Return the names as clients send them in the `Host` header."""
    return [*dict.fromkeys(host.encode("idna").decode().lower() for host in hosts)]


def _quoted(address: Address) -> str:
    return json.dumps(str(address), ensure_ascii=False)
