"""The sections of a node's configuration file, with the type, default and description of each key.

Checks that involve several keys are in `relations`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Final, Literal, get_args

from cluster.core.config import values
from cluster.core.config.backup import BackupSection
from cluster.core.config.bounds import NodeLimits
from cluster.core.config.etcd import EtcdSection, EtcdSettings, etcd_settings
from cluster.core.config.gateway import GatewaySection
from cluster.core.config.incoming_webhooks import WebhooksSection
from cluster.core.config.initial import InitialSection
from cluster.core.config.tls import TlsSection
from hooks.configuration.parsers import (
    any_string,
    array,
    choice,
    integer,
    node_labels,
    string_table,
    strings,
)
from hooks.configuration.sections import HooksConfig, WebhookRules
from hooks.configuration.tables import TableReader, keys_of, parser, required, setting, table
from tremula.file_watch import Stamps
from tremula.net.address import Address

_NETWORKS: Final = keys_of(WebhookRules)["open_networks"].parser
_JWT_ALGORITHMS: Final = (
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA",
)  # fmt: skip
Scheduling = Literal["batch", "normal"]


@parser("string or array of strings")
def _one_or_more(value: object, reader: TableReader) -> object:
    if isinstance(value, str):
        return (value,) if value else ()
    return strings.parse(value, reader)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSection:
    name: str = required(
        values.name, "Unique in the cluster, and permanent. It is also in the node's certificate."
    )
    data_dir: Path = required(
        values.file_path,
        "The directory for the Raft log and the state, on a local disk that honours fsync.",
    )
    disk_reserve_bytes: int = setting(
        integer(0, None),
        128 << 20,
        "Disk space to keep free, or an eighth of the disk if that is less. When a majority of the"
        " nodes is down to it, the cluster refuses writes that add data. 0 disables the reserve.",
    )
    scheduling: Scheduling = setting(
        choice(get_args(Scheduling)),
        "batch",
        "The Linux scheduling policy. With `batch`, wake-ups do not preempt running work, which"
        " suits nodes that share CPUs with each other or with clients. Use `normal` on a machine"
        " that other work keeps busy.",
    )
    labels: Mapping[str, str] = setting(
        node_labels.then(MappingProxyType),
        {},
        'Labels such as `{ zone = "a" }`, for handlers with `scope = "selector"`.',
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerEntry:
    name: str = required(values.name, "The name of the node.")
    address: Address = required(values.address, "Its peer address.")


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterSection:
    name: str = setting(
        values.name, "tremula", "Appears in new certificates and in events that leave the cluster."
    )
    peers: tuple[PeerEntry, ...] = setting(
        array(table(PeerEntry)),
        (),
        "The initial voters of a new cluster, including this node; use the same list on each. If"
        " one of them has a cluster already, an empty node waits until it is added.",
    )
    join: tuple[Address, ...] = setting(
        array(values.address)._replace(type="array of addresses"),
        (),
        "Instead of `peers`: the peer addresses of some members of a running cluster to join.",
    )
    hold_entry_version: int = setting(
        integer(0, None),
        0,
        "Keep an upgraded cluster at this data format until `cluster upgrade confirm`, so that"
        " nodes can be rolled back. With 0, the format changes as soon as all members support a"
        " newer one. A node does not serve while its cluster is held below 16.",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class ListenSection:
    peer: Address = setting(values.address, Address("127.0.0.1", 7471), "For the other nodes.")
    client: Address = setting(
        values.address, Address("127.0.0.1", 7470), "For the CLI and the Python client."
    )
    http: Address = setting(
        values.address,
        Address("127.0.0.1", 7472),
        "For `/metrics`, `/livez` and `/readyz`. Off loopback it uses TLS, and only `/metrics`"
        " requires a client certificate.",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class JwtSection:
    issuer: tuple[str, ...] = setting(
        _one_or_more,
        (),
        "The issuer as it appears in tokens. Without it, no JWT is accepted. Without `keys` and"
        " `jwks_url`, the keys are found by OpenID Connect discovery at the first issuer.",
    )
    audience: tuple[str, ...] = setting(
        _one_or_more, ("tremula",), "The audience that tokens must name, or one of several."
    )
    keys: str = setting(
        any_string._replace(is_path=True),
        "",
        "A PEM or JWKS file with the issuer's public keys. It is read again for each new client.",
    )
    jwks_url: str = setting(any_string, "", "Instead of `keys`: the URL of the issuer's JWKS.")
    open_networks: tuple[str, ...] = setting(
        _NETWORKS, (), "Private networks from which keys may be fetched, also over plain HTTP."
    )
    algorithm: str = setting(choice(_JWT_ALGORITHMS), "RS256", "The signature algorithm.")
    roles_claim: tuple[str, ...] = setting(
        _one_or_more,
        ("roles",),
        "The claims that hold the roles. Dots select nested ones, as in `realm_access.roles`.",
    )
    roles: Mapping[str, str] = setting(
        string_table.then(MappingProxyType), {}, "Maps the issuer's roles to roles of the cluster."
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftSection:
    heartbeat_ms: int = setting(integer(5, 10_000), 50, "The leader's heartbeat interval.")
    election_timeout_min_ms: int = setting(
        integer(20, 60_000),
        300,
        "A node starts an election after it has not heard from a leader for a random time between"
        " this and the maximum. At least 3 heartbeats.",
    )
    election_timeout_max_ms: int = setting(
        integer(40, 120_000),
        600,
        "Raise both timeouts if disks or the network pause for longer. Failover slows accordingly.",
    )
    entry_operations_max: int = setting(
        integer(1, 100_000), 1000, "Operations in one log entry. Small entries keep steps short."
    )
    entry_bytes_max: int = setting(
        integer(4 << 10, 64 << 20),
        64 << 10,
        "Bytes in one log entry; a larger request gets its own. Waiting entries share one fsync.",
    )
    log_entries_max: int = setting(
        integer(1_000, None),
        50_000,
        "Compact the log above this many entries. A node that lags further receives a snapshot.",
    )
    log_bytes_max: int = setting(
        integer(4 << 20, None),
        32 << 20,
        "Compact the log above this. For a node that is catching up, the leader keeps up to 4 times"
        " both limits in memory, or up to 32 times if that is less than an eighth of the state.",
    )
    snapshot_chunk_bytes: int = setting(
        integer(16 << 10, 4 << 20), 256 << 10, "The largest chunk of a sent snapshot."
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class LogSection:
    level: str = setting(
        choice(("debug", "info", "warning", "error")), "info", "The lowest level that is logged."
    )
    format: str = setting(choice(("text", "json")), "text", "`json` writes one object per line.")


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """The validated configuration of a node, from its file and the environment."""

    node: NodeSection = required(table(NodeSection), "The identity and storage of this node.")
    cluster: ClusterSection = setting(
        table(ClusterSection), ClusterSection(), "How the node starts or joins a cluster."
    )
    listen: ListenSection = setting(
        table(ListenSection), ListenSection(), "Addresses, as `HOST:PORT` or `[IPV6]:PORT`."
    )
    tls: TlsSection = setting(
        table(TlsSection),
        TlsSection(),
        "Mutual TLS for all connections; set `ca`, `certificate` and `key` together. The name in a"
        " client's certificate becomes the actor of its events.",
    )
    initial: InitialSection | None = setting(
        table(InitialSection),
        None,
        "Replicated settings that a new cluster adopts before it serves any client. Use the same"
        " section on all initial members. It never changes a cluster that has been in use.",
    )
    gateway: GatewaySection | None = setting(
        table(GatewaySection),
        None,
        "The HTTP API and the dashboard, in a process that the node supervises. It runs only if"
        " this section is present. If other machines can reach it, every request needs a token.",
    )
    etcd: EtcdSection | None = setting(
        table(EtcdSection),
        None,
        "etcd's v3 API, in a process that the node supervises. It runs only if this section is"
        " present, and needs the extra `etcd`.",
    )
    backup: BackupSection | None = setting(
        table(BackupSection), None, "Scheduled backups. They run only if this section is present."
    )
    webhooks: WebhooksSection = setting(table(WebhooksSection), WebhooksSection(), "")
    jwt: JwtSection = setting(
        table(JwtSection), JwtSection(), "Accept the tokens of an identity provider."
    )
    raft: RaftSection = setting(table(RaftSection), RaftSection(), "Tuning; rarely needed.")
    limits: NodeLimits = setting(table(NodeLimits), NodeLimits(), "")
    log: LogSection = setting(table(LogSection), LogSection(), "The node's log output.")
    hooks: HooksConfig = field(default_factory=HooksConfig)  # see `parse_hooks`
    folder: Path = Path()  # of the file that has [hooks]; its modules are imported from there
    file: Path | None = None  # the configuration file, if there is one to reload
    included: Path | None = None  # the file that it includes
    warnings: tuple[str, ...] = ()  # settings that are valid but have no effect
    stamps: Stamps = field(default_factory=dict, compare=False)  # from before each file was read

    @property
    def etcd_port(self) -> EtcdSettings | None:
        """The settings of the etcd port, or None if it is off."""
        return etcd_settings(self.etcd, self.tls, self.limits.gateway) if self.etcd else None


NODE_SECTIONS: Final = keys_of(NodeConfig)
SECTIONS: Final = (*NODE_SECTIONS, "hooks")
