"""A node's relations with its peers: which it dials, which it accepts, and what it gossips.

Implements `TransportCallbacks`. During bootstrap it collects the peers' handshakes;
afterwards it follows the Raft configuration.

A node is identified by its name and the *uid* of its data directory. An *outsider* knows its
cluster but is not in the configuration, as before it is added. An *applicant* has lost its data,
and may only join a cluster, never form one.

The node first waits in `find_cluster`, unless it already has a cluster. From then on,
`sync_members` dials the members whenever the configuration changes. The transport calls
`check_peer` and `on_handshake` for each new connection, and `received` for messages, which go to
Raft or to a registered handler. New addresses of peers are stored, dialled and passed on.
"""

import json
import random
import ssl
from collections.abc import Callable, Iterator, Sequence

import trio

from cluster.core.config import NodeConfig
from cluster.core.members.address_book import AddressBook
from cluster.core.members.administration import Administration
from cluster.core.members.bootstrap import Bootstrap
from cluster.core.members.client_addresses import ClientAddresses
from cluster.core.members.known_peers import KnownPeers
from cluster.core.metrics.registry import NodeMetrics
from cluster.core.net.network import Network
from cluster.core.raft import peers
from cluster.core.raft.core import Core
from cluster.core.raft.engine import Engine
from cluster.core.raft.membership import Membership
from cluster.core.raft.messages import Message
from cluster.core.raft.peers import Hello, PeerRefusal
from cluster.core.raft.transport import Transport
from cluster.core.storage.datadir import DataDir, DataDirError
from cluster.core.system.findings import Finding
from cluster.core.system.logs import NodeLog
from tremula.net.address import Address
from tremula.net.tls import Subject

ADDRESSES_NOTE = "addresses"
"""The key under which the Raft log stores the learned addresses for the next start."""
REFUSAL_LOGGED_EVERY_S = 60.0  # per host and reason; the metric counts every refusal
REFUSALS_MAX = 1024
LOG_WAITING_AFTER_S = 2.0
_MISSING_REMEDY = (
    "Start it. If it moved, configure the address of one member on it. If it is lost: "
    "cluster member replace NAME"
)


class Peering:
    """Connects one node to its peers.

    `engine` is set once the node belongs to a cluster, and `administration` once it has a state.
    `on_digest(peer, index, digest)` receives the peers' state digests, and `on_disk_report(peer,
    is_short)` their disk space reports.
    """

    def __init__(
        self,
        config: NodeConfig,
        directory: DataDir,
        network: Network,
        random: random.Random,
        *,
        log: NodeLog,
        metrics: NodeMetrics,
        server_tls: ssl.SSLContext | None,
        client_tls: ssl.SSLContext | None,
        certificate_refusal: Callable[[Subject | None], str | None],
        on_digest: Callable[[str, int, bytes], None],
        on_disk_report: Callable[[str, bool], None],
    ) -> None:
        self.engine: Engine | None = None
        self.administration: Administration | None = None
        # By type, for messages that are not for Raft.
        self.handlers: dict[str, Callable[[str, Message], None]] = {}
        self.on_link_up: Callable[[str], None] = lambda name: None
        self.on_link_down: Callable[[str], None] = lambda name: None
        self._config = config
        self._name: str = config.node.name
        self._address = str(own_address(config))
        own = (own_address(config), config.listen.peer)
        self._addresses = AddressBook(self._name, directory.identity.uid, own)
        self._clients = ClientAddresses(self._name, directory.identity.uid, config.listen.client)
        self._directory = directory
        self._certificate_refusal = certificate_refusal
        self._log = log
        self._metrics = metrics
        self._on_digest = on_digest
        self._on_disk_report = on_disk_report
        self._known_peers = KnownPeers()
        self._omitted_at_index = 0  # log index of the newest known configuration without us
        self._refusals: dict[tuple[str, ...], float] = {}  # when each was last logged
        self._dialled: Membership | None = None
        self._bootstrap: Bootstrap | None = None
        self._has_cluster = trio.Event()
        self.transport = Transport(
            self, network, random, server_tls=server_tls, client_tls=client_tls
        )

    @property
    def core(self) -> Core | None:
        return None if self.engine is None else self.engine.core

    # --- bootstrap ---

    def check_can_recover_from_peers(self) -> None:
        """Raise if the node needs its state from peers but is the only node of its cluster."""
        if self._directory.identity.applicant and self._is_configured_alone():
            raise DataDirError(
                f"{self._directory.path} lost what the only node of its cluster had acknowledged; "
                "the remaining files are in its forgotten-* folders. Restore a backup, or start "
                "over "
                "with an empty directory"
            )

    def _is_configured_alone(self) -> bool:
        return not (self._config.cluster.join or self._configured_peers())

    async def find_cluster(self) -> None:
        """Wait until the node's cluster is known and recorded in the data directory."""
        identity = self._directory.identity
        founders = {peer.name: str(peer.address) for peer in self._config.cluster.peers}
        self._bootstrap = Bootstrap(self._name, identity.uid, self._address, founders)
        self.transport.dial(self._configured_peers(), self._configured_members())
        self._finish_bootstrap()
        with trio.move_on_after(LOG_WAITING_AFTER_S):
            await self._has_cluster.wait()
        if not self._has_cluster.is_set():
            waiting = ", ".join(self._bootstrap.missing) or "a node of the cluster to join"
            self._log.info("waiting to form or join a cluster", missing=waiting)
            await self._has_cluster.wait()

    def _finish_bootstrap(self) -> None:
        if self._bootstrap is None or self._has_cluster.is_set():
            return
        identity = self._directory.identity
        joins = bool(self._config.cluster.join) or identity.applicant
        cluster = self._bootstrap.decide(joins, self.transport.uid_of)
        if cluster is None:
            return
        self._directory.join(cluster.cluster_id, cluster.founders)
        founder = any(row[:2] == [self._name, identity.uid] for row in cluster.founders)
        self._log.info(
            "belongs to cluster",
            cluster=cluster.cluster_id,
            role="founder" if founder else "joining",
        )
        self._has_cluster.set()

    # --- following the configuration ---

    @property
    def is_member(self) -> bool:
        """Whether the node is a member, and knows of no newer configuration that omits it.

        A removed node receives no more entries, so its applied state stays stale.
        """
        core = self.core
        if core is None or core.role == "outsider":
            return False
        return core.leader is not None or self._omitted_at_index <= core.members_index

    def candidates(self) -> Iterator[Hello]:
        """Yield the node that would be added under each name."""
        known, now = self._known_peers, trio.current_time()
        for name in known.names():
            if found := known.candidate(name, self.transport.uid_of(name), now):
                yield found

    def restore_addresses(self, stored: object) -> None:
        """Restore the addresses that an earlier process stored under ADDRESSES_NOTE, if any."""
        if isinstance(stored, str):
            self._addresses.restore(stored)

    def is_at_home(self, name: str) -> bool:
        """Return whether the member is at its configured address, as far as this node knows.

        For itself, the node compares its listen address, or its entry in the peer list if it
        listens on all interfaces.
        """
        if name != self._name:
            return self.transport.dialer.is_at_home(name)
        member, listen = self._members.get(name), self._config.listen.peer
        own = self._address if listen.is_unspecified else str(listen)
        return member is not None and member.address == own

    def sync_members(self) -> None:
        """Dial the members if the configuration has changed."""
        core = self.core
        if core is None or core.members is self._dialled:
            return
        if core.is_leader and core.applied_index < core.members_index and self._dialled:
            return  # the node being removed may be the one waiting for the response
        before, self._dialled = self._dialled, core.members
        if core.role != "outsider":  # an outsider's configuration may be long out of date
            for member in core.members.members:
                self.transport.require_uid(member.name, member.uid)
        for member in before.members if before is not None else ():
            if core.members.get(member.name) is None:
                self.transport.disconnect(member.name, "removed: it hears so when it dials again")
        self._dial_members(core)

    @property
    def knows_other_nodes(self) -> bool:
        """Whether the cluster has other members or, without a state that tells, may have."""
        if self.core is not None:
            return len(self.core.members.members) > 1
        return bool(self._addresses.routes()) or not self._is_configured_alone()

    def _dial_members(self, core: Core) -> None:
        """Dial each member at its Raft address, its advertised addresses and its configured one.

        An outsider also dials every node that it has heard of. A lagging member also dials the
        nodes in any newer configuration, because its leader may have joined since.
        """
        configured = self._configured_peers()
        routes = {
            member.name: [
                member.address,
                *self._addresses.find(member.name, member.uid),
                *configured.get(member.name, []),
            ]
            for member in core.members.members
        }
        for other in self._known_peers.handshakes():
            if core.role == "outsider" or other.members_index > core.members_index:
                for name, _, address, _ in other.members:
                    routes.setdefault(name, []).append(address)
        if not core.members.members:  # its state is too damaged to name them
            for name, addresses in self._addresses.routes().items():
                routes.setdefault(name, []).extend([*addresses, *configured.get(name, [])])
        if core.role == "outsider":
            routes = configured | routes
        routes.pop(self._name, None)
        self.transport.dial(routes, self._configured_members())

    def _configured_peers(self) -> dict[str, list[str]]:
        peers = self._config.cluster.peers
        return {peer.name: [str(peer.address)] for peer in peers if peer.name != self._name}

    def _configured_members(self) -> list[str]:
        """Return the `cluster.join` addresses, each of which belongs to an unknown member."""
        return [str(at) for at in self._config.cluster.join if str(at) != self._address]

    def client_addresses(self) -> dict[str, str]:
        """Return the known client address of each member."""
        return self._clients.find(self._members.members)

    def findings(self) -> Iterator[Finding]:
        """Yield each member's address and reachability for `cluster doctor`."""
        others = [member.address for member in self._members.members if member.name != self._name]
        if others and self._is_configured_alone():
            yield Finding(
                "members", "warning",
                "it is configured alone, so it would form a new cluster if it lost its data",
                f"Replace cluster.peers with: join = {json.dumps(others)}",
            )  # fmt: skip
        for member in self._members.members:
            if member.name == self._name:
                continue
            versions = self.core and self.core.versions
            if versions and (its := versions.find(member.name)) and its.newest < versions.agreed:
                text = f"{member.name} does not support entry version {versions.agreed}"
                remedy = "It stops at the first such entry. Install this release on it."
                yield Finding("version", "problem", text, remedy)
            at = self.transport.dialer.address_of(member.name)
            if not self.transport.is_up(member.name):
                error_text = self.transport.connection_error(member.name)
                text = f"{error_text}; it should be at {member.address}"
                yield Finding("members", "warning", text, _MISSING_REMEDY)
            elif at != member.address:
                text = f"{member.name} is at {at}, but its configured address is {member.address}"
                yield Finding("members", "ok", f"{text}, which will be updated")
            else:
                yield Finding("members", "ok", f"{member.name} is at {at}")

    # --- TransportCallbacks ---

    def hello(self) -> Hello:
        identity, core = self._directory.identity, self.core
        return Hello(
            self._name,
            identity.uid,
            self._address,
            identity.cluster_id,
            identity.founders,
            [] if core is None else core.members.encode(),
            0 if core is None else core.members_index,
        )

    def check_peer(self, other: Hello, subject: Subject | None) -> PeerRefusal | None:
        if reason := self._certificate_refusal(subject):
            return PeerRefusal("wrong_certificate", reason)
        refusal = peers.check_peer(self.hello(), self._members, other, subject)
        if refusal is not None and refusal.code == "forgotten_data":
            self._known_peers.record_refusal(other, trio.current_time())
        return refusal or self.transport.outdated.refusal(other, trio.current_time())

    def on_handshake(self, other: Hello) -> None:
        self._known_peers.record_handshake(other)
        if self._addresses.record(other.name, other.uid, other.address):
            self._on_new_addresses()
        own = [self._name, self._directory.identity.uid]
        if other.members and own not in [row[:2] for row in other.members]:
            # A removed node gets no more entries, not even the one that removes it.
            self._omitted_at_index = max(self._omitted_at_index, other.members_index)
        if self._bootstrap is not None and not self._has_cluster.is_set():
            self._bootstrap.record_handshake(other)
            self._finish_bootstrap()
        elif (core := self.core) is not None and (
            core.role == "outsider" or other.members_index > core.members_index
        ):
            self._dial_members(core)

    def address_message(self) -> Message:
        return self._addresses.advertisement() | {"client": self._clients.advertisement()}

    def received_addresses(self, source: str, message: Message) -> None:
        if "client" in message:  # only in the first message of a session
            self._clients.record(*message["client"])
        if self._addresses.record_all(message["known"], source):
            self._on_new_addresses()

    def _on_new_addresses(self) -> None:
        """Store newly learned addresses, dial them, and gossip them."""
        if self.core is not None:
            self.core.log.set_meta(ADDRESSES_NOTE, self._addresses.encode())
            self._dial_members(self.core)
        if self._addresses.has_ungossiped():
            self.transport.broadcast(self._addresses.advertisement())

    def on_unreachable(self, name: str, error_text: str) -> None:
        if self._should_log(("missing", name)):
            self._log.warning("peer missing", peer=name, reason=error_text)

    def found_at_other_address(self, name: str, address: str) -> None:
        """Ask the leader to update the address of a member that has moved."""
        member = self._members.get(name)
        if self.administration is not None and member is not None and member.address != address:
            self.administration.request("move", name, address, lambda result: None)

    def on_refused(self, address: str, refusal: PeerRefusal) -> None:
        self._metrics.refused_connections.labels("peer", refusal.code).inc()
        host = address.rpartition(":")[0]  # the source port differs for each connection
        if self._should_log((host, *refusal)):
            self._log.warning(
                "peer refused", peer=address, code=refusal.code, detail=refusal.detail
            )

    def is_replacement(self, other: Hello) -> bool:
        """Return whether `other` has a member's name but no cluster; it only gets our handshake."""
        return peers.is_replacement(self._members, other)

    def on_unauthenticated(self, port: str, reason: str) -> None:
        self._metrics.refused_connections.labels(port, "malformed").inc()
        if self._should_log((port, reason)):
            self._log.warning("unauthenticated connection refused", port=port, reason=reason)

    def received(self, sender: str, messages: Sequence[Message]) -> None:
        """Route a peer's messages. There are none if only a part of one has arrived. Hot path."""
        if self.engine is None:
            return
        rest: list[Message] = []
        for message in messages:
            if message["type"] in self.engine.core.handlers:
                rest.append(message)
            elif message["type"] == "digest":
                self._on_digest(sender, message["index"], message["digest"])
            elif message["type"] == "room":
                self._on_disk_report(sender, message["short"])
            elif handler := self.handlers.get(message["type"]):
                handler(sender, message)
            elif self.administration is not None:
                self.administration.receive(sender, message)
        if rest:
            self.engine.received(sender, rest)
        elif not messages:
            self.engine.received_part(sender)

    def link_up(self, name: str) -> None:
        self._log.info("peer connected", peer=name)
        self._refusals.pop(("missing", name), None)
        self._finish_bootstrap()
        self.on_link_up(name)
        if self.engine is not None:
            self.engine.link_up(name)

    def link_down(self, name: str, reason: str) -> None:
        self._log.info("peer disconnected", peer=name, reason=reason)
        self.on_link_down(name)
        if self.engine is not None:
            self.engine.link_down(name)
        if self.administration is not None:
            self.administration.link_down(name)

    def _should_log(self, refusal: tuple[str, ...]) -> bool:
        now = trio.current_time()
        if now - self._refusals.get(refusal, -REFUSAL_LOGGED_EVERY_S) < REFUSAL_LOGGED_EVERY_S:
            return False
        if len(self._refusals) >= REFUSALS_MAX:
            self._refusals.clear()
        self._refusals[refusal] = now
        return True

    @property
    def _members(self) -> Membership:
        return Membership([]) if self.core is None else self.core.members


def own_address(config: NodeConfig) -> Address:
    """Return this node's address in the peer list, or else its peer listen address."""
    for peer in config.cluster.peers:
        if peer.name == config.node.name:
            return peer.address
    return config.listen.peer
