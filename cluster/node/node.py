"""One node: everything composed, started in order, and stopped in order.

Directory -> code of hooks -> peers (form or join a cluster) -> log, state, engine -> client port
and hooks.
A node offers to its client port and to the hook service: `submit`, `read_index`, `read_events`,
`status` and the membership calls. All are synchronous, from the trio thread.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import apsw
import trio

from cluster import findings
from cluster.access import operator_token, secrets
from cluster.access.token_findings import TokenFindings
from cluster.blocking import Blocking
from cluster.callback_result import Done, answer_of
from cluster.config import NodeConfig
from cluster.errors import Stopping, TremulaError
from cluster.jobs.findings import JobFindings
from cluster.logs import NodeLog
from cluster.machine.machine import Applied, Each, Machine
from cluster.members.administration import Administration, Request
from cluster.members.peering import ADDRESSES_NOTE, Peering
from cluster.net import descriptors
from cluster.net.network import Listener, Network
from cluster.node.clocks import Clocks
from cluster.node.gateway import Gateway
from cluster.node.group_findings import GroupFindings
from cluster.node.hooks.port import HookPort
from cluster.node.http import HttpPages
from cluster.node.local_client import OwnClient
from cluster.node.metrics.node import publish_metrics, publish_strangers
from cluster.node.metrics.registry import NodeMetrics
from cluster.node.readiness import Readiness
from cluster.node.reporting import Reporting
from cluster.node.shutdown import finish
from cluster.node.startup_errors import named_by
from cluster.node.timers import Timekeeper
from cluster.raft.clock import ClusterClock
from cluster.raft.consensus import Timing
from cluster.raft.core import CLOCK_NOTE, Bounds, Core
from cluster.raft.driver import Driver
from cluster.raft.engine import Engine
from cluster.raft.membership import Membership
from cluster.raft.sqlite_log import SqliteLog
from cluster.schedules.file_sync import Declaring
from cluster.security.credentials import Credentials
from cluster.server import Server
from cluster.server.admission import Admission
from cluster.storage.datadir import DataDir
from cluster.storage.disk_space import Disk, DiskSpace
from cluster.storage.divergence import Divergence
from cluster.storage.housekeeping import Housekeeping
from cluster.storage.indexing import EventIndex, FollowedState, Parts
from cluster.storage.storage import Storage
from cluster.version import VERSION
from cluster.vetoes.node_rules import Vetoes
from hooks.ports import Spawn
from hooks.registry import Registry
from hooks.schedules import zone_data
from pubsub import retention
from pubsub.events import Event
from pubsub.log import Compacted, read_events


class Ports(Protocol):
    """What a node takes from its surroundings, so that a simulator can give it another world."""

    network: Network
    random: random.Random
    environment: Mapping[str, str]
    spawn: Spawn
    blocking: Blocking
    registry: Registry | None  # of Python handlers that run in this very process

    def wall_ms(self) -> int: ...
    def asleep_ms(self) -> float:
        """For how long this machine has slept, which its monotonic clock does not count."""

    def disk(self, path: Path) -> Disk: ...


class Node:
    """A running node. `run` is its whole life."""

    def __init__(self, config: NodeConfig, ports: Ports, log: NodeLog) -> None:
        self.config = config
        self.name: str = config.node.name
        self.log = log
        self.metrics = NodeMetrics()
        self.on_applied: list[Callable[[], None]] = []
        self.on_leader: list[Callable[[], None]] = []  # another one, or none any more
        self.on_flush: list[Callable[[], None]] = []
        # each part's own, for `cluster doctor`
        clients_max = config.limits.client.connections_max
        self.checks: list[findings.Check] = [partial(descriptors.findings, clients_max)]
        self.leader_changes = 0
        self.divergence = Divergence()
        self._ports = ports
        self.random = ports.random
        self.environment = ports.environment
        self.spawn = ports.spawn
        self.blocking = ports.blocking
        self.wall_ms = ports.wall_ms
        self.registry = ports.registry
        self.network = ports.network
        self._last_leader: str | None = None
        self._stopping = False
        self._persisted = 0  # of the log, when the last tick was over
        self.directory = DataDir.open(
            config.node.data_dir, self.name, lambda: f"{ports.random.getrandbits(64):016x}"
        )
        self.room = DiskSpace(
            self.name, config.node.data_dir, ports.disk, config.node.disk_reserve_bytes, log
        )
        self.checks.append(self.room.findings)
        self.disk_refusal = self.room.growth_refusal
        self.storage: Storage | None = None
        self.engine: Engine | None = None
        self.server: Server | None = None
        self.index: EventIndex | None = None
        self.client = OwnClient(self.name, self._ask, ports.random)
        self.is_scanning = False  # its files, for `cluster doctor --deep`
        self.own_token = secrets.make(ports.random.randbytes)  # of its handlers' clients
        self.hooks = HookPort(self)
        self.checks.append(self.hooks.findings)
        self.reporting: Reporting | None = None
        self.gateway = Gateway(
            config, ports.environment, log, ports.spawn, lambda: self.peering.client_addresses()
        )
        self.checks.append(self.gateway.findings)
        self.declaring = Declaring(self)
        self.checks.append(self.declaring.findings)
        self.vetoes = Vetoes(self)
        self.judge = self.vetoes.judge
        self.checks.append(self.vetoes.findings)
        self.credentials = Credentials(config, ports.wall_ms)
        self.checks.append(self.credentials.findings)
        self.readiness: Readiness | None = None  # once the client port is open
        self.peering = Peering(
            config,
            self.directory,
            ports.network,
            ports.random,
            log=log,
            metrics=self.metrics,
            server_tls=self.credentials.server,
            client_tls=self.credentials.client,
            on_digest=self.divergence.report,
            on_room=self.room.heard,
        )
        self.transport = self.peering.transport
        self.checks.append(self.peering.findings)

    def _trust_its_own(self, admission: Admission) -> None:
        """Who can read the data directory can read the data: he is let in, so that nobody locks
        himself out."""
        admission.trust(self.own_token, of_hooks=True)
        operator = operator_token.ensure(
            self.directory.path, partial(secrets.make, self.random.randbytes)
        )
        admission.trust(operator, f"operator@{self.name}")

    # --- life ---

    async def run(self, stop: trio.Event) -> None:
        """Serve until `stop` is set; then hand over leadership, drain, and close."""
        if self.directory.forgot is not None:
            self.log.error(
                "this node forgot what it may have acknowledged: it votes in nothing until it is "
                "removed and added again",
                missing=self.directory.forgot,
            )
        self.peering.refuse_hopeless_wait()
        listen = self.config.listen
        async with trio.open_nursery() as nursery:
            http_tls = None if listen.http.is_loopback else self.credentials.probes
            has_tls = http_tls is not None
            pages = HttpPages(
                self.metrics, live=lambda: None, ready=self.not_ready, has_tls=has_tls
            )
            with named_by("listen", "http"):
                http = await self._ports.network.serve(
                    listen.http.host, listen.http.port, http_tls, pages.serve, nursery
                )
            nursery.start_soon(self._begin, stop, http, nursery)
            await stop.wait()
            if self.engine is None:
                nursery.cancel_scope.cancel()
        self.directory.close()

    async def _begin(self, stop: trio.Event, http: Listener, nursery: trio.Nursery) -> None:
        # before anybody counts on this node: it may refuse to start over its hooks
        await nursery.start(self.hooks.run)
        listen = self.config.listen.peer
        with named_by("listen", "peer"):
            peer = await self.transport.serve((listen.host, listen.port), nursery)
        publish_strangers(self.metrics, {"http": http, "peer": peer})
        await self._serve(stop)
        nursery.cancel_scope.cancel()

    async def _serve(self, stop: trio.Event) -> None:
        if self.cluster_id is None:
            await self.peering.find_cluster()
        raft_log = SqliteLog.open(self.directory.log_path)
        self.directory.finish_installation(raft_log)
        first = raft_log.first.index
        self.storage = self._open_storage(first)
        marker = self.directory.marker()
        raft_log.on_shorter = marker.lower
        self.engine = self._make_engine(raft_log, self.storage, marker.write)
        self.peering.engine = self.engine
        self.peering.recall(raft_log.noted(ADDRESSES_NOTE))
        self.peering.administration = Administration(
            self.engine.core,
            known=self.peering.candidate,
            is_at_home=self.peering.is_at_home,
            send=self.transport.send,
            wake=self.engine.wake,
            clock=trio.current_time,
        )
        self.server = self._make_server()
        self._trust_its_own(self.server.admission)
        self.index = self._make_index(self.storage)
        self.reporting = self._make_reporting(self.engine.core, self.storage, self.index)
        publish_metrics(self, self.hooks.runtime)
        housekeeping = self._make_housekeeping(self.storage, raft_log, self.engine)
        timekeeper = self._make_timekeeper(self.engine.core)
        async with trio.open_nursery() as nursery:
            self.storage.run_in(nursery)
            nursery.start_soon(self.engine.run)
            nursery.start_soon(housekeeping.run)
            nursery.start_soon(timekeeper.run)
            nursery.start_soon(self.room.run, self.storage.sizes, self.engine.core, self.transport)
            nursery.start_soon(self.index.run)
            self.reporting.seed_capture(self.config.hooks.capture)
            nursery.start_soon(self.reporting.run)
            self.peering.follow_members()
            self.transport.redial()
            # before the port opens: its requests are known from the first connection on
            await self.hooks.serve()
            nursery.start_soon(self.declaring.run)
            await nursery.start(self.vetoes.run)
            client = self.config.listen.client
            listener: Listener = await nursery.start(
                self.server.run,
                self._ports.network,
                client.host,
                client.port,
                self.credentials.server,
            )
            publish_strangers(self.metrics, {"client": listener})
            nursery.start_soon(self._make_readiness(self.engine.core).run)
            nursery.start_soon(self.gateway.run)
            self.log.info("serving", cluster=self.cluster_id, client=str(client))
            self.reporting.node_started(VERSION, self.uid)
            await stop.wait()
            self._stopping = True
            self.gateway.stop()
            await finish(self, self.server, self.reporting)
            nursery.cancel_scope.cancel()
        marker.write(raft_log.term, raft_log.persisted_index)
        self.index.close()
        self.storage.close()
        raft_log.close()
        self.log.info("stopped")

    def _make_server(self) -> Server:
        config = self.config
        needs, provider = config.tls.enabled, config.jwt.provider
        return Server(
            self, limits=config.limits.client, certificate_required=needs, provider=provider,
            own_rules=self.vetoes,
        )  # fmt: skip

    def _open_storage(self, first: int) -> Storage:
        has_room_for = self.room.has_room_for
        return Storage(self.directory, self._applied, first, self.blocking, has_room_for)

    def _make_readiness(self, core: Core) -> Readiness:
        self.readiness = Readiness(self.name, core, self.transport, self.read_index)
        self.on_leader.append(self.readiness.leader_changed)
        return self.readiness

    def _make_index(self, storage: Storage) -> EventIndex:
        assert self.cluster_id is not None, "it belongs to one by now"
        followed, path = FollowedState(storage), self.directory.index_path
        index = EventIndex(path, self.cluster_id, followed, self.blocking, self.log)
        index.may_grow = lambda: not self.room.is_short
        self.on_applied.append(index.applied)
        return index

    def _make_housekeeping(
        self, storage: Storage, raft_log: SqliteLog, engine: Engine
    ) -> Housekeeping:
        raft = self.config.raft
        return Housekeeping(
            storage,
            raft_log,
            engine.wake,
            needed_index=engine.core.needed_index,
            log_entries_max=raft.log_entries_max,
            log_bytes_max=raft.log_bytes_max,
            on_cut=self._log_cut,
            room_bytes=self.room.log_bytes_max,
        )

    def _make_reporting(self, core: Core, storage: Storage, index: EventIndex) -> Reporting:
        reporting = Reporting(
            self.name,
            self.random.getrandbits(63),
            core=core,
            machine=lambda: self.machine,
            client=self.client,
            log=self.log,
        )

        def installed() -> None:
            index.installed()
            machine = self.machine
            size = self.directory.state_path.stat().st_size
            at = machine.applied_index, machine.applied_term
            reporting.snapshot_installed(*at, size, self.leader)

        storage.on_installed = installed
        return reporting

    def _make_timekeeper(self, core: Core) -> Timekeeper:
        clocks = Clocks(core, lambda: self.machine, self.log)
        of_groups = GroupFindings(lambda: self.machine, self.open_index, clocks.stamps)
        known = lambda: self.machine, lambda: clocks.stamps() is not None
        self.checks += [clocks.findings, of_groups, JobFindings(*known), TokenFindings(*known)]
        return Timekeeper(lambda: self.machine, clocks, self.client, self._tell_lost)

    def _make_engine(
        self, raft_log: SqliteLog, storage: Storage, mark: Callable[[int, int], None]
    ) -> Engine:
        raft = self.config.raft
        noted = raft_log.noted(CLOCK_NOTE)
        remembered_ms = noted if isinstance(noted, int) else None
        core = Core(
            name=self.name,
            uid=self.directory.identity.uid,
            log=raft_log,
            applied_index=storage.machine.applied_index,
            members=Membership.decode(storage.machine.members),
            clock=ClusterClock(
                self.name, self._ports.wall_ms, remembered_ms, self._ports.asleep_ms
            ),
            random=self._ports.random,
            timing=Timing(
                raft.heartbeat_ms / 1000,
                raft.election_timeout_min_ms / 1000,
                raft.election_timeout_max_ms / 1000,
            ),
            bounds=Bounds(
                raft.entry_operations_max, raft.entry_bytes_max, raft.snapshot_chunk_bytes
            ),
            now=trio.current_time(),
        )
        metrics = self.metrics
        driver = Driver(
            core,
            storage,
            self.transport.send,
            trio.current_time,
            metrics.raft_fsync_seconds.observe,
            metrics.apply_seconds.observe,
            self._flush,
        )
        return Engine(
            driver,
            after_step=self._stepped,
            mark=mark,
            observe_tick=metrics.raft_tick_seconds.observe,
        )

    def reload(self) -> None:
        """Read the configuration again, as far as that can be done while the node runs."""
        self.hooks.reload.ask()

    # --- what the client port and the hook service use ---

    @property
    def uid(self) -> str:
        return self.directory.identity.uid

    @property
    def cluster_id(self) -> str | None:
        return self.directory.identity.cluster_id

    @property
    def core(self) -> Core | None:
        return None if self.engine is None else self.engine.core

    @property
    def machine(self) -> Machine:
        assert self.storage is not None, "only a node that belongs to a cluster is served"
        return self.storage.machine

    @property
    def leader(self) -> str | None:
        return None if self.core is None else self.core.leader

    def open_reader(self) -> apsw.Connection:
        """Another connection to the applied state, for a long read in a thread."""
        assert self.storage is not None, "only a node that belongs to a cluster is served"
        return self.storage.open_reader()

    def open_index(self) -> Parts:
        """The event index as it is now, for one query in a thread; the caller closes it."""
        return Parts([], None) if self.index is None else self.index.parts()

    def submit(self, operation: bytes, done: Done) -> None:
        """Replicate a packed operation; `done` is called once with its result, a Rejection or a
        TremulaError, after this node has applied it."""
        if self._stopping:
            done(Stopping())
        else:
            self._ask(operation, done)

    def read_index(self, done: Callable[[TremulaError | None], None]) -> None:
        """`done(None)` once the applied state is at least as fresh as the cluster was now."""
        assert self.engine is not None, "only a node that belongs to a cluster is served"
        self.engine.core.read(done)  # type: ignore[arg-type]
        self.engine.wake()

    def hasten(self, is_alone: bool) -> None:
        """Work now on what was submitted and asked, if there is nobody to wait for."""
        if self.engine is not None:
            self.engine.hasten(is_alone)

    def read_events(self, from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
        """The applied log from a revision on, in order; empty at its end."""
        assert self.storage is not None, "only a node that belongs to a cluster is served"
        connect = self.storage.connect
        return read_events(self.storage.tail, connect, from_revision, events_max, bytes_max)

    def compacted(self, pattern: str, from_revision: int) -> Compacted | None:
        """Whether retention took what a reader of `pattern` needs, and where it may go on."""
        return retention.compacted(self.machine.connection, pattern, from_revision)

    def status(self) -> dict[str, Any]:
        """Facts for people and for `cluster status`."""
        core = self.core
        assert core is not None, "only a node that belongs to a cluster is served"
        machine = self.machine
        return {
            "node": self.name,
            "uid": self.uid,
            "version": VERSION,
            "cluster_id": self.cluster_id,
            "cluster_name": self.config.cluster.name,
            "role": core.role,
            "leader": core.leader,
            "term": core.term,
            "commit_index": core.commit_index,
            "applied_index": machine.applied_index,
            "log_first_index": core.log.first.index,
            "revision": machine.revision,
            "digest": machine.digest.hex(),
            "wall_ms": machine.wall_ms,
            "time_zone_data": zone_data.version(),
            "elapsed_ms": machine.elapsed_ms,
            "members": machine.members,
            "client_addresses": self.peering.client_addresses(),
            "peers": {
                name: {
                    "match": progress.match,
                    "connected": progress.connected,
                    "snapshot": progress.snapshotting,
                }
                for name, progress in core.progress().items()
            },
            "gateway": self.gateway.status(),
            "problem": self.not_ready(),
        }

    def tell_changed(
        self, principal: str, request: str, name: str | None, override: str | None = None
    ) -> None:
        """See `Reporting.changed`."""
        if self.reporting is not None:
            self.reporting.changed(principal, request, name, override)

    def tell_refused(self, principal: str, grant: str | None) -> None:
        """See `Reporting.refused`."""
        if self.reporting is not None:
            self.reporting.refused(principal, grant)

    def tell_fault(self, request: str, mistake: Exception) -> None:
        """See `ServedNode`."""
        self.log.error("a request met a fault", mistake, request=request)

    async def administer(
        self, request: Request, name: str | None, address: str = "", seen: list[str] | None = None
    ) -> object:
        """See `Administration.request`."""
        administration = self.peering.administration
        assert administration is not None, "only a node that belongs to a cluster is served"
        return await answer_of(
            lambda done: administration.request(request, name, address, done, seen)
        )

    def not_ready(self) -> str | None:
        """Why this node cannot serve now, or None."""
        core = self.core
        if core is None:
            is_loaded = self.hooks.is_loaded
            return "waiting to form or join a cluster" if is_loaded else "loading its hooks"
        if self._stopping:
            return "stopping"
        if not self.peering.is_member:
            return "not a member of the cluster: add it with `cluster member add`"
        return "starting" if self.readiness is None else self.readiness.problem()

    # --- between the parts ---

    def _ask(self, operation: bytes, done: Done) -> None:
        """What the node's own client asks: also while it stops, but not for room that is not
        there."""
        assert self.engine is not None, "only a node that belongs to a cluster is served"
        refusal = self.room.refusal(operation)
        if refusal is None:
            self.engine.propose(operation, done)
        else:
            done(refusal)

    def _log_cut(self, index: int, term: int) -> None:
        """The state alone has the entries up to there from now on."""
        if self.reporting is not None:
            size = self.directory.state_path.stat().st_size
            self.reporting.snapshot_created(index, term, size)

    def _tell_lost(self, groups: list[str]) -> None:
        self.log.error("the cap of the log took events that groups had not read", groups=groups)

    def _applied(self, applied: Applied) -> None:
        # the results of each of those that came together count
        count = sum(len(one) if isinstance(one, Each) else 1 for one in applied.results)
        self.metrics.entry_operations.observe(count)
        batch = applied.batch
        if batch is not None and applied.alike is not None and self.index is not None:
            self.index.note(batch.first_revision, batch.count, applied.alike)

    def _stepped(self, applied: bool) -> None:
        """After each tick: answer, tell who waits for applied entries, and then do the rest."""
        core = self.core
        if core is None or self.storage is None:
            return
        if core.leader != self._last_leader:
            self._leader_changed(core)
        self.peering.follow_members()
        self._flush()
        if applied:
            for callback in self.on_applied:
                callback()
            self._flush()
        persisted, self._persisted = self._persisted, core.log.persisted_index
        # Who was answered may be back soon. The good time for a leader is that in which followers
        # write what it sent them: it has then just written the same itself.
        if not (applied and core.is_leader and core.log.persisted_index == persisted):
            self.storage.write()
            self._compare_digests(core)

    def _flush(self) -> None:
        for callback in self.on_flush:
            callback()

    def _compare_digests(self, core: Core) -> None:
        digests = self.machine.digests
        told = self.divergence.due(self.machine.applied_index, digests)
        if told is not None:
            index, digest = told
            message = {"type": "digest", "index": index, "digest": digest}
            for member in core.members.members:
                if member.name != self.name:
                    self.transport.send(member.name, message)
            self.divergence.check(digests, core.members.voters, core.members.quorum)

    def _leader_changed(self, core: Core) -> None:
        self.log.term = core.term
        if core.leader is not None:
            if self.reporting is not None:
                self.reporting.leader_changed()
            self.leader_changes += 1
            self.log.info("leader", leader=core.leader, term=core.term)
        else:
            self.log.info("no leader", last=self._last_leader)
        self._last_leader = core.leader
        for callback in self.on_leader:
            callback()
