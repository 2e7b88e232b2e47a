"""A node among its peers: whom it dials, whom it talks to, what it hears and passes on.

Implements what the transport asks of its host (`raft.transport.Host`). Before the node belongs to
a cluster it gathers what the peers say; from then on it follows the configuration in the log.
"""

from __future__ import annotations

import random
import ssl
from collections.abc import Callable, Iterator, Sequence

import trio

from cluster.config import Address, NodeConfig
from cluster.findings import Finding
from cluster.logs import NodeLog
from cluster.members.address_book import AddressBook
from cluster.members.administration import Administration
from cluster.members.bootstrap import Gathering
from cluster.members.client_addresses import ClientAddresses
from cluster.members.known_peers import Acquaintances
from cluster.net.network import Network
from cluster.node.metrics.registry import NodeMetrics
from cluster.raft import peers
from cluster.raft.core import Core
from cluster.raft.engine import Engine
from cluster.raft.membership import Membership
from cluster.raft.peers import Hello, Refusal
from cluster.raft.stock import Message
from cluster.raft.transport import Transport
from cluster.security.tls import Subject
from cluster.storage.datadir import DataDir, DataDirError

ADDRESSES_NOTE = "addresses"
"""Where the log keeps what was heard of them for the next process."""
REFUSAL_LOGGED_EVERY_S = 60.0  # the same from the same machine; the metric counts each
REFUSALS_MAX = 1024
WAIT_SAID_AFTER_S = 2.0
_MISSING_REMEDY = (
    "Start it; if it moved, its file needs the address of one member. If it is gone: remove it"
)


class Peering:
    """One node's. `engine` and `administration` are set once the node belongs to a cluster;
    `on_digest(peer, index, digest)` gets what peers say of their state, `on_room(peer, is_short)`
    what they say of their disks."""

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
        on_digest: Callable[[str, int, bytes], None],
        on_room: Callable[[str, bool], None],
    ) -> None:
        self.engine: Engine | None = None
        self.administration: Administration | None = None
        self._config = config
        self._name: str = config.node.name
        self._address = str(own_address(config))
        own = (own_address(config), config.listen.peer)
        self._addresses = AddressBook(self._name, directory.identity.uid, own)
        self._clients = ClientAddresses(self._name, directory.identity.uid, config.listen.client)
        self._directory = directory
        self._log = log
        self._metrics = metrics
        self._on_digest = on_digest
        self._on_room = on_room
        self._acquaintances = Acquaintances()
        self._told_of_members_at = 0  # log index of the newest configuration told that lacks us
        self._refusals: dict[tuple[str, ...], float] = {}  # when each was logged last
        self._dialled: Membership | None = None
        self._gathering: Gathering | None = None
        self._belongs = trio.Event()
        self.transport = Transport(
            self, network, random, server_tls=server_tls, client_tls=client_tls
        )

    @property
    def core(self) -> Core | None:
        return None if self.engine is None else self.engine.core

    # --- forming or joining ---

    def refuse_hopeless_wait(self) -> None:
        """An applicant gets its state from peers; a cluster of one has none."""
        cluster = self._config.cluster
        alone = not cluster.join and all(peer.name == self._name for peer in cluster.peers)
        if self._directory.identity.applicant and alone:
            raise DataDirError(
                f"{self._directory.path} lost what the only node of its cluster had acknowledged; "
                "what is left lies in its forgotten-* folders: restore a backup, or begin anew "
                "with an empty directory"
            )

    async def find_cluster(self) -> None:
        """Until it is certain which cluster this node belongs to, and the directory says so."""
        identity = self._directory.identity
        founders = {peer.name: str(peer.address) for peer in self._config.cluster.peers}
        self._gathering = Gathering(self._name, identity.uid, self._address, founders)
        self.transport.dial(self._configured_peers(), self._configured_members())
        self._consider()
        with trio.move_on_after(WAIT_SAID_AFTER_S):
            await self._belongs.wait()
        if not self._belongs.is_set():
            waiting = ", ".join(self._gathering.missing) or "a node of the cluster to join"
            self._log.info("waiting to form or join a cluster", missing=waiting)
            await self._belongs.wait()

    def _consider(self) -> None:
        if self._gathering is None or self._belongs.is_set():
            return
        identity = self._directory.identity
        joins = bool(self._config.cluster.join) or identity.applicant
        belonging = self._gathering.decide(joins)
        if belonging is None:
            return
        self._directory.join(belonging.cluster_id, belonging.founders)
        founder = any(row[:2] == [self._name, identity.uid] for row in belonging.founders)
        self._log.info(
            "belongs to cluster",
            cluster=belonging.cluster_id,
            role="founder" if founder else "joining",
        )
        self._belongs.set()

    # --- following the configuration ---

    @property
    def is_member(self) -> bool:
        """Whether this node belongs to its cluster, as far as it knows: no newer configuration than
        its own is known to lack it. What one that was removed has applied becomes no newer."""
        core = self.core
        if core is None or core.role == "outsider":
            return False
        return core.leader is not None or self._told_of_members_at <= core.members_index

    def candidate(self, name: str) -> Hello | None:
        """Who would be added under `name`."""
        in_touch = self.transport.uid_of(name)
        return self._acquaintances.candidate(name, in_touch, trio.current_time())

    def recall(self, noted: object) -> None:
        """What the log kept of an earlier process, if it did (ADDRESSES_NOTE)."""
        if isinstance(noted, str):
            self._addresses.recall(noted)

    def is_at_home(self, name: str) -> bool:
        """Whether the member `name` is where the configuration has it, as far as this node knows.
        Of itself it knows where it listens, or what its file says if that is everywhere."""
        if name != self._name:
            return self.transport.dialling.is_at_home(name)
        member, listen = self._members.get(name), self._config.listen.peer
        own = self._address if listen.is_unspecified else str(listen)
        return member is not None and member.address == own

    def follow_members(self) -> None:
        """Dial whom the configuration names, if it is a new one. HOT: asked after each tick."""
        core = self.core
        if core is None or core.members is self._dialled:
            return
        if core.is_leader and core.applied_index < core.members_index and self._dialled:
            return  # a node that is removed may be the one that waits for the answer
        before, self._dialled = self._dialled, core.members
        if core.role != "outsider":  # whose members may have been replaced long ago
            for member in core.members.members:
                self.transport.insist(member.name, member.uid)
        for member in before.members if before is not None else ():
            if core.members.get(member.name) is None:
                self.transport.hang_up(member.name, "removed: it hears so when it dials again")
        self._dial_members(core)

    def _dial_members(self, core: Core) -> None:
        """Each member at its address in the configuration, and wherever else it was heard of or
        the file has it. An outsider also dials whomever it has heard of, and a member that lags
        whom a newer configuration names: its leader may have joined since."""
        configured = self._configured_peers()
        routes = {
            member.name: [
                member.address,
                *self._addresses.find(member.name, member.uid),
                *configured.get(member.name, []),
            ]
            for member in core.members.members
        }
        for other in self._acquaintances.everybody():
            if core.role == "outsider" or other.members_index > core.members_index:
                for name, _, address, _ in other.members:
                    routes.setdefault(name, []).append(address)
        if core.role == "outsider":
            routes = configured | routes
        routes.pop(self._name, None)
        self.transport.dial(routes, self._configured_members())

    def _configured_peers(self) -> dict[str, list[str]]:
        peers = self._config.cluster.peers
        return {peer.name: [str(peer.address)] for peer in peers if peer.name != self._name}

    def _configured_members(self) -> list[str]:
        """Of some member, whoever it is."""
        return [str(at) for at in self._config.cluster.join if str(at) != self._address]

    def client_addresses(self) -> dict[str, str]:
        """Where clients reach the members, as far as this node has heard."""
        return self._clients.find(self._members.members)

    def findings(self) -> Iterator[Finding]:
        """For `cluster doctor`: who is where, and who cannot be reached."""
        for member in self._members.members:
            if member.name == self._name:
                continue
            at = self.transport.dialling.address_of(member.name)
            if not self.transport.is_up(member.name):
                trouble = self.transport.trouble_with(member.name)
                text = f"{trouble}; it should be at {member.address}"
                yield Finding("members", "warning", text, _MISSING_REMEDY)
            elif at != member.address:
                text = f"{member.name} is at {at}, the configuration has it at {member.address}"
                yield Finding("members", "ok", f"{text} and will follow")
            else:
                yield Finding("members", "ok", f"{member.name} is at {at}")

    # --- what the transport asks and tells ---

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

    def objection(self, other: Hello, subject: Subject | None) -> Refusal | None:
        refusal = peers.objection(self.hello(), self._members, other, subject)
        if refusal is not None and refusal.code == "forgotten_data":
            self._acquaintances.turned_away(other, trio.current_time())
        return refusal

    def met(self, other: Hello) -> None:
        self._acquaintances.met(other)
        if self._addresses.hear(other.name, other.uid, other.address):
            self._heard_of_addresses()
        own = [self._name, self._directory.identity.uid]
        if other.members and own not in [row[:2] for row in other.members]:
            # a node that was removed gets no entries any more, not even the one that says so
            self._told_of_members_at = max(self._told_of_members_at, other.members_index)
        if self._gathering is not None and not self._belongs.is_set():
            self._gathering.meet(other)
            self._consider()
        elif (core := self.core) is not None and (
            core.role == "outsider" or other.members_index > core.members_index
        ):
            self._dial_members(core)

    def whereabouts(self) -> Message:
        return self._addresses.tell() | {"client": self._clients.tell()}

    def told_whereabouts(self, source: str, message: Message) -> None:
        if "client" in message:  # not from an earlier release
            self._clients.hear(*message["client"])
        if self._addresses.hear_all(message["known"], source):
            self._heard_of_addresses()

    def _heard_of_addresses(self) -> None:
        """Somebody may be found in another place: look there, and pass it on."""
        if self.core is not None:
            self.core.log.note(ADDRESSES_NOTE, self._addresses.encode())
            self._dial_members(self.core)
        if self._addresses.has_news():
            self.transport.tell(self._addresses.tell())

    def misses(self, name: str, trouble: str) -> None:
        if self._is_news(("missing", name)):
            self._log.warning("peer missing", peer=name, reason=trouble)

    def found_elsewhere(self, name: str, address: str) -> None:
        """The members follow a node that has moved."""
        member = self._members.get(name)
        if self.administration is not None and member is not None and member.address != address:
            self.administration.request("move", name, address, lambda result: None)

    def refused(self, address: str, refusal: Refusal) -> None:
        self._metrics.strangers.labels("peer", refusal.code).inc()
        host = address.rpartition(":")[0]  # whoever dials has a new port each time
        if self._is_news((host, *refusal)):
            self._log.warning(
                "peer refused", peer=address, code=refusal.code, detail=refusal.detail
            )

    def stands_in(self, other: Hello) -> bool:
        """Whether `other` only has the name of a member, and no cluster: told of ours, let go."""
        return peers.stands_in(self._members, other)

    def stranger(self, port: str, reason: str) -> None:
        self._metrics.strangers.labels(port, "malformed").inc()
        if self._is_news((port, reason)):
            self._log.warning("stranger turned away", port=port, reason=reason)

    def received(self, sender: str, messages: Sequence[Message]) -> None:
        """HOT."""
        if self.engine is None or self.administration is None:
            return
        rest: list[Message] = []
        for message in messages:
            if message["type"] == "digest":
                self._on_digest(sender, message["index"], message["digest"])
            elif message["type"] == "room":
                self._on_room(sender, message["short"])
            elif not self.administration.receive(sender, message):
                rest.append(message)
        if rest:
            self.engine.received(sender, rest)

    def link_up(self, name: str) -> None:
        self._log.info("peer connected", peer=name)
        self._refusals.pop(("missing", name), None)
        if self.engine is not None:
            self.engine.link_up(name)

    def link_down(self, name: str, reason: str) -> None:
        self._log.info("peer disconnected", peer=name, reason=reason)
        if self.engine is not None and self.administration is not None:
            self.engine.link_down(name)
            self.administration.link_down(name)

    def _is_news(self, refusal: tuple[str, ...]) -> bool:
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
    """Where peers reach this node: what the peer list says of it, else where it listens."""
    for peer in config.cluster.peers:
        if peer.name == config.node.name:
            return peer.address
    return config.listen.peer
