"""One node: creates all components, starts them in order, and stops them in order.

The order is: data directory, code of the hooks, peers (form or join a cluster), Raft log, state and
engine, plugins (plugin.py), a current entry version, then the hook service and the client port.
`Node` implements `ServedNode`, and is the first argument of the functions of administrative
requests.
"""

from collections.abc import Awaitable, Callable
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import trio

from cluster.core.config import NodeConfig
from cluster.core.config.startup_errors import attribute_errors_to
from cluster.core.machine.access import secrets
from cluster.core.machine.machine import Machine
from cluster.core.members.administration import Administration, Request
from cluster.core.members.peering import ADDRESSES_NOTE, Peering
from cluster.core.metrics.registry import NodeMetrics
from cluster.core.net import descriptors
from cluster.core.net.network import Listener
from cluster.core.node.certificates import CertificateWatcher
from cluster.core.node.clocks import Clocks
from cluster.core.node.comparing import install_comparisons
from cluster.core.node.copied_directory import UNCONFIRMED
from cluster.core.node.entry_version import reach_served_version, version_problem
from cluster.core.node.gateway import GatewaySupervisor
from cluster.core.node.hooks.port import HandlerPlatform, HookPort
from cluster.core.node.http import HttpPages
from cluster.core.node.initialization import has_initial_settings, initialize_cluster
from cluster.core.node.leader_findings import leader_findings
from cluster.core.node.local_client import LocalClient
from cluster.core.node.local_tokens import trust_local_tokens
from cluster.core.node.metrics import node as node_metrics
from cluster.core.node.metrics.backlogs import publish_backlog_metrics
from cluster.core.node.metrics.handlers import publish_handler_metrics
from cluster.core.node.raft_core import make_core
from cluster.core.node.readiness import Readiness
from cluster.core.node.refusals import Limit, Refusals
from cluster.core.node.repair import Repair
from cluster.core.node.replica import Replica
from cluster.core.node.reporting import NodeReporter
from cluster.core.node.shutdown import shut_down
from cluster.core.node.timers import LeaderTimers
from cluster.core.raft.core import Core
from cluster.core.raft.engine import Engine
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.security.credentials import Credentials
from cluster.core.server import Server
from cluster.core.server.extensions import Components, WriteGate
from cluster.core.storage.comparison import Comparisons
from cluster.core.storage.datadir import DataDir
from cluster.core.storage.disk_space import Disk, DiskSpace
from cluster.core.storage.housekeeping import Housekeeping
from cluster.core.storage.indexing import EventIndex
from cluster.core.storage.storage import Storage
from cluster.core.system import findings
from cluster.core.system.logs import NodeLog
from pubsub import history, retention
from pubsub.log import Compacted
from tremula.errors import TremulaError
from tremula.requests.features import load_plugins
from tremula.runtime.tasks.callback_result import await_callback
from tremula.version import VERSION


class Ports(HandlerPlatform, Protocol):
    """What a node needs from its machine. The simulator provides its own."""

    preallocates_files: bool  # simulated disks gain nothing, and copy each file at every crash

    def asleep_ms(self) -> float:
        """Return how long this machine has been suspended, which its monotonic clock does not
        count."""

    def disk(self, path: Path) -> Disk: ...

    async def resolve(self, host: str) -> list[str]:
        """Return the IP addresses of a host. Raises OSError, or ValueError for a bad name."""


class Stage(Enum):
    """When a node starts a task."""

    RAFT = auto()  # with the engine; the state may still have an old entry version
    STATE = auto()  # once the state can be served (entry_version.py)
    HOOKS = auto()  # after the hook service; it reaches its first wait before the client port opens
    SERVING = auto()  # once the client port is open


class Node:
    """A node of the cluster. `run` starts it, serves, and stops it."""

    # Set once the node has a state, before the plugins are installed:
    raft_log: SqliteLog
    housekeeping: Housekeeping
    comparisons: Comparisons
    clocks: Clocks
    timers: LeaderTimers
    gate: WriteGate
    components: Components
    begin_requests: Callable[[], None]
    start_requests: Callable[[bool], None]

    def __init__(
        self, config: NodeConfig, ports: Ports, log: NodeLog, directory: DataDir | None = None
    ) -> None:
        self.config = config
        self.name: str = config.node.name
        self.log = log
        self.metrics = NodeMetrics()
        # Components add their own checks for `cluster doctor`.
        clients_max = config.limits.client.connections_max
        self.checks: list[findings.Check] = [partial(descriptors.findings, clients_max)]
        self.tasks: dict[Stage, list[Callable[[], Awaitable[None]]]] = {each: [] for each in Stage}
        self.on_stop: list[Callable[[], None]] = []  # first in a shutdown; tasks are cancelled last
        self.status_fields: dict[str, Callable[[], object]] = {}
        self.ports = ports
        self.random = ports.random
        self.blocking = ports.blocking
        self.wall_ms = ports.wall_ms
        self.resolve = ports.resolve
        self.directory = directory or DataDir.open(
            config.node.data_dir, self.name, lambda: f"{ports.random.getrandbits(64):016x}"
        )
        self.disk_space = DiskSpace(
            self.name, config.node.data_dir, ports.disk, config.node.disk_reserve_bytes, log
        )
        self.checks.append(self.disk_space.findings)
        self.disk_refusal = self.disk_space.growth_refusal
        self.replica = replica = Replica(
            config, self.directory, self.disk_space, ports.blocking, log, self.metrics
        )
        self.on_applied, self.on_flush = replica.on_applied, replica.on_flush
        self.on_metadata, self.submit = replica.on_metadata, replica.propose
        self.checks.append(replica.findings)
        self.open_reader, self.open_index = replica.open_reader, replica.open_index
        self.read_events, self.read_key = replica.read_events, replica.read_key
        self.server: Server | None = None
        self.reporting: NodeReporter | None = None
        self.client = LocalClient(self.name, partial(replica.propose, is_own=True), ports.random)
        self.scan_progress: str | None = None  # while `cluster doctor --deep` checks its files
        self.own_token = secrets.generate_token(ports.random.randbytes)  # for handlers' clients
        self.hooks = HookPort(config, ports, replica, self.client, self.own_token, log)
        self.checks.append(self.hooks.findings)
        self.credentials = Credentials(config, ports.wall_ms)
        self.certificates = CertificateWatcher(self.credentials, replica, ports.blocking, log)
        self.checks.append(self.certificates.findings)
        self.readiness: Readiness | None = None  # set once the client port is open
        self.peering: Peering = Peering(
            config,
            self.directory,
            ports.network,
            ports.random,
            log=log,
            metrics=self.metrics,
            server_tls=self.credentials.server,
            client_tls=self.credentials.client,
            certificate_refusal=self.certificates.refusal,
            on_digest=replica.divergence.report,
            on_disk_report=self.disk_space.record_report,
        )
        self.transport = self.certificates.transport = self.peering.transport
        self.checks.append(self.peering.findings)
        self.repair = Repair(self.directory, self.peering, self.disk_space, ports.wall_ms, log)
        self.checks.append(self.repair.findings)
        node_metrics.publish_repairs(self.metrics, self.repair)
        addresses = self.peering.client_addresses
        self.gateway = GatewaySupervisor(config, ports.environment, log, ports.spawn, addresses)

    def supervise(self, gateway: GatewaySupervisor) -> None:
        """Run a gateway's process while the client port is open, and report on it."""
        self.tasks[Stage.SERVING].append(gateway.run)
        self.on_stop.append(gateway.stop)
        self.status_fields[gateway.section] = gateway.status
        self.checks.append(gateway.findings)
        node_metrics.publish_gateway(self.metrics, gateway)

    # --- startup and shutdown ---

    async def run(self, stop: trio.Event) -> None:
        """Serve until `stop` is set; then hand over leadership, drain, and close.

        Raises CorruptState, whichever task has found that the state is damaged. After RepairDue,
        run a new node on the directory.
        """
        try:
            await self._run(stop)
        except Exception as error:
            if damage := self.repair.explain(error):
                raise damage from None
            raise

    async def _run(self, stop: trio.Event) -> None:
        if self.directory.lost_data is not None:
            self.log.error(
                "this node forgot what it may have acknowledged: it does not vote until you run "
                "`cluster member replace`",
                missing=self.directory.lost_data,
            )
        self.peering.check_can_recover_from_peers()
        listen = self.config.listen
        async with trio.open_nursery() as nursery:
            http_tls = None if listen.http.is_loopback else self.credentials.probes
            refusal = None if http_tls is None else self.certificates.refusal
            pages = HttpPages(self.metrics, ready=self.readiness_problem, refusal=refusal)
            with attribute_errors_to("listen", "http"):
                http = await self.ports.network.serve(
                    listen.http.host, listen.http.port, http_tls, pages.serve, nursery
                )
            self._report_refusals("http", http)
            nursery.start_soon(self.certificates.run)
            nursery.start_soon(self._start, stop, nursery)
            await stop.wait()
            if self.engine is None:
                nursery.cancel_scope.cancel()
        self.directory.close()

    async def _start(self, stop: trio.Event, nursery: trio.Nursery) -> None:
        # Load the hooks before other nodes depend on this one: a bad hook prevents the start.
        await nursery.start(self.hooks.run)
        listen = self.config.listen.peer
        with attribute_errors_to("listen", "peer"):
            peer = await self.transport.serve((listen.host, listen.port), nursery)
        self._report_refusals("peer", peer)
        await self._serve(stop)
        nursery.cancel_scope.cancel()

    async def _serve(self, stop: trio.Event) -> None:
        if self.cluster_id is None:
            await self.peering.find_cluster()
        raft_log = self.replica.open_log()
        self.peering.restore_addresses(raft_log.get_meta(ADDRESSES_NOTE))
        make = partial(make_core, self.config, self.directory, self.ports)
        await self.repair.run(raft_log, make)
        storage, engine = self.replica.open(raft_log, self.transport, make)
        self.hooks.note_opened_state()
        if self.ports.preallocates_files:
            raft_log.preallocate()
        self.replica.on_members = self.peering.sync_members
        self.peering.engine = engine
        self.peering.administration = administration = Administration(
            engine.core,
            candidates=self.peering.candidates,
            is_at_home=self.peering.is_at_home,
            send=self.transport.send,
            wake=engine.wake,
            clock=trio.current_time,
        )
        self.server = self.certificates.server = self._make_server()
        self.client.delays = self.server.delays
        trust_local_tokens(self.server.admission, self.own_token, self.directory, self.random)
        index = self.replica.start_index()
        self.reporting = self._make_reporting(engine.core, storage, index)
        self._publish_metrics(self.server)
        self._install(raft_log, storage, engine, self.server)
        async with trio.open_nursery() as nursery:
            storage.run_in(nursery)
            self._start_tasks(Stage.RAFT, nursery)
            nursery.start_soon(self.disk_space.run, storage.sizes, engine.core, self.transport)
            nursery.start_soon(index.run)
            self.peering.sync_members()
            self.transport.redial()
            # A node that waits to be added has no state, but can report that to `cluster doctor`.
            if engine.core.role == "outsider" and not has_initial_settings(self.config):
                self.server.dispatcher.is_starting = True
                await self._open_client_port(self.server, engine.core, nursery)
            if not await self._prepare_state(self.reporting, stop, nursery):
                nursery.cancel_scope.cancel()
                await trio.lowlevel.checkpoint()
            # Start the hook service before the port opens, so that the first client can query it.
            await self.hooks.serve(self.reporting)
            self._start_tasks(Stage.HOOKS, nursery)
            await trio.lowlevel.checkpoint()  # see `Stage.HOOKS`
            if not self.server.dispatcher.is_starting:
                await self._open_client_port(self.server, engine.core, nursery)
            self.server.dispatcher.is_starting = False
            self._start_tasks(Stage.SERVING, nursery)
            self.log.info("serving", cluster=self.cluster_id, client=str(self.config.listen.client))
            self.reporting.node_started(VERSION, self.uid)
            if (repaired := self.repair.repaired) is not None:
                self.reporting.state_repaired(repaired.damage, repaired.source)
            await stop.wait()
            self.replica.is_stopping = True
            administration.announce_stop()
            for callback in self.on_stop:
                callback()
            await shut_down(
                self.config.limits.hooks,
                self.hooks,
                self.server,
                self.reporting,
                self._transfer_leadership,
                self.log,
            )
            nursery.cancel_scope.cancel()
        self.replica.close(raft_log)
        self.log.info("stopped")

    async def _prepare_state(
        self, reporting: NodeReporter, stop: trio.Event, nursery: trio.Nursery
    ) -> bool:
        """Wait until the state can be served. Return False if the node must stop first."""
        if not await reach_served_version(self.replica, self.client, self.log, stop):
            return False
        self._start_tasks(Stage.STATE, nursery)
        reporting.seed_capture(self.config.hooks.capture)
        nursery.start_soon(reporting.run)
        return await initialize_cluster(self.config, self.replica, self.client, self.log, stop)

    def _install(
        self, raft_log: SqliteLog, storage: Storage, engine: Engine, server: Server
    ) -> None:
        """Create the remaining components that plugins use, and install the plugins."""
        self.raft_log, self.gate, self.components = raft_log, server.gate, server.components
        self.begin_requests, self.start_requests = engine.begin_requests, engine.start_requests
        self.replica.waiters.append(server.callers.has_waiters)
        self.housekeeping = self.replica.make_housekeeping(raft_log, self._report_compaction)
        self.clocks = Clocks(engine.core, lambda: self.machine, self.log)
        self.checks += self.clocks.findings, partial(leader_findings, self, self.clocks)
        self.timers = LeaderTimers(lambda: self.machine, self.clocks, self.client, self._log_lost)
        self.on_applied.append(self.timers.applied)
        self.tasks[Stage.RAFT] += engine.run, self.housekeeping.run
        self.tasks[Stage.STATE].append(self.timers.run)
        self.tasks[Stage.RAFT].append(partial(engine.run_commits, self.blocking))
        self.comparisons, repair_scheduler = install_comparisons(
            self.replica,
            self.peering,
            self.checks,
            self.metrics,
            self.blocking,
            self.random,
            self.log,
        )
        self.tasks[Stage.RAFT] += self.comparisons.run, repair_scheduler.run
        self.supervise(self.gateway)
        for plugin in load_plugins("node_plugin"):
            plugin.install(self)

    def _start_tasks(self, stage: Stage, nursery: trio.Nursery) -> None:
        for task in self.tasks[stage]:
            nursery.start_soon(task)

    async def _open_client_port(self, server: Server, core: Core, nursery: trio.Nursery) -> None:
        address, tls = self.config.listen.client, self.credentials.server
        listener = await nursery.start(server.run, self.ports.network, *address, tls)
        limit = Limit.configured("client", "connections_max", server.limits.connections_max)
        self._report_refusals("client", listener, limit)
        self.readiness = Readiness(core, self.transport, self.read_index, self.hooks.registered)
        self.replica.on_leader.append(self.readiness.leader_changed)
        nursery.start_soon(self.readiness.run)

    def _report_refusals(self, port: str, listener: Listener, limit: Limit | None = None) -> None:
        node_metrics.publish_refused_connections(self.metrics, port, listener)
        title = "metrics port" if port == "http" else f"{port} port"
        refusals = Refusals(title, self.log.warning, trio.current_time)
        refusals.observe(listener, limit)
        self.checks.append(refusals.findings)

    async def _transfer_leadership(self) -> None:
        """If this node is the leader, transfer the leadership (Raft thesis, section 3.10)."""
        core = self.core
        if core is not None and core.is_leader and len(core.members.voters) > 1:
            await self.administer("transfer", None)

    def _publish_metrics(self, server: Server) -> None:
        metrics, replica = self.metrics, self.replica
        node_metrics.publish_raft(metrics, replica, self.transport)
        node_metrics.publish_state(metrics, replica, self.disk_space)
        node_metrics.publish_client_port(metrics, server)
        node_metrics.publish_identity(metrics, self.credentials)
        publish_handler_metrics(metrics, self.hooks.runtime)
        publish_backlog_metrics(metrics, self, self.hooks.runtime)

    def _make_server(self) -> Server:
        config = self.config
        needs, provider = config.tls.enabled, None
        if config.jwt.issuer:
            from cluster.core.access.identity_provider import IdentityProvider  # slow to import

            provider = IdentityProvider(config.jwt, self.log)
            self.checks.append(provider.findings)
        return Server(
            self, limits=config.limits.client, certificate_required=needs, provider=provider
        )

    def _make_reporting(self, core: Core, storage: Storage, index: EventIndex) -> NodeReporter:
        reporting = NodeReporter(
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

        def leader_changed() -> None:
            if core.leader is not None:
                reporting.leader_changed()

        storage.on_installed = installed
        self.replica.on_leader.append(leader_changed)
        return reporting

    def reload(self) -> None:
        """Reload the parts of the configuration that can change while the node runs."""
        self.hooks.reload.request_reload()

    # --- ServedNode, and the state for request functions ---

    @property
    def uid(self) -> str:
        return self.directory.identity.uid

    @property
    def cluster_id(self) -> str | None:
        return self.directory.identity.cluster_id

    @property
    def core(self) -> Core | None:
        return self.replica.core

    @property
    def engine(self) -> Engine | None:
        return self.replica.engine

    @property
    def storage(self) -> Storage | None:
        return self.replica.storage

    @property
    def machine(self) -> Machine:
        return self.replica.machine

    @property
    def leader(self) -> str | None:
        return None if self.core is None else self.core.leader

    def read_index(self, done: Callable[[TremulaError | None], None]) -> None:
        """Call `done(None)` once the applied state includes all that was committed before this
        call."""
        engine = self.replica.engine
        assert engine is not None, "only a node that belongs to a cluster is served"
        engine.read(done)  # type: ignore[arg-type]

    def has_caught_up(self) -> bool:
        """Check whether a linearizable read has succeeded since the node started or was cut off."""
        return self.readiness is not None and self.readiness.has_caught_up

    def commit_fsync_s(self) -> float:
        """Return the usual fsync of the slowest disk that a write has to wait for."""
        engine = self.replica.engine
        return 0.0 if engine is None else engine.core.commit_fsync_s

    def was_paused(self) -> bool:
        """Check whether the process has just resumed, so that requests may be old."""
        return (engine := self.replica.engine) is not None and engine.was_paused

    def compacted(self, pattern: str, from_revision: int) -> Compacted | None:
        """Return where a reader can continue if retention has removed events that it needs."""
        return retention.compacted(self.machine.connection, pattern, from_revision)

    def elapsed_ms(self) -> int:
        core = self.replica.core
        return max(self.machine.elapsed_ms, 0 if core is None else core.clock.elapsed_ms)

    def status(self) -> dict[str, Any]:
        """Return the fields that `cluster status` shows."""
        core = self.core
        assert core is not None, "only a node that belongs to a cluster is served"
        machine, service = self.machine, self.hooks.runtime.service
        return {
            "node": self.name,
            "uid": self.uid,
            "version": VERSION,
            "entry_version": machine.entry_version,
            "held_entry_version": core.versions.active_hold,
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
            **{name: read() for name, read in self.status_fields.items()},
            "problem": self.readiness_problem(),
            "scan": self.scan_progress,
            "paused": history.is_paused(machine.connection),
            "failed_attempts": 0 if service is None else service.history.failed_attempts,
            "recent_failures": service.history.recent_failures(self.wall_ms()) if service else 0,
        }

    def report_change(
        self, principal: str, request: str, name: str | None, override: str | None = None
    ) -> None:
        """Publish an audit event for an administrative action."""
        if self.reporting is not None:
            self.reporting.report_change(principal, request, name, override)

    def report_refusal(self, principal: str, grant: str | None) -> None:
        """Count a request that lacked a grant or valid credentials, for audit events."""
        if self.reporting is not None:
            self.reporting.report_refusal(principal, grant)

    def report_fault(self, request: str, error: Exception) -> None:
        """Log that a request hit a bug."""
        self.log.error("a request met a fault", error, request=request)

    def survive_damage(self, error: BaseException) -> bool:
        """Keep running after a read has found damage, if possible and if no peer is intact."""
        return not self.comparisons.has_intact_peer and self.replica.contain_damage(error)

    async def administer(
        self, request: Request, name: str | None, address: str = "", seen: list[str] | None = None
    ) -> object:
        """Have the leader perform a request about the members. Return its result or error."""
        administration = self.peering.administration
        assert administration is not None, "only a node that belongs to a cluster is served"
        return await await_callback(
            lambda done: administration.request(request, name, address, done, seen)
        )

    def readiness_problem(self) -> str | None:
        """Return why this node cannot serve now, or None if it can."""
        core = self.core
        if core is None and (problem := self.repair.problem()):
            return problem
        if core is None:
            is_loaded = self.hooks.is_loaded
            return "waiting to form or join a cluster" if is_loaded else "loading its hooks"
        if self.replica.is_stopping:
            return "stopping"
        if not self.peering.is_member:
            return "not a member of the cluster: run `cluster member add` or `replace`"
        if self.directory.is_copy:
            return UNCONFIRMED
        if self.readiness is None or self.server is None or self.server.dispatcher.is_starting:
            return version_problem(core) or "starting"
        return self.readiness.problem()

    # --- callbacks of components ---

    def _report_compaction(self, index: int, term: int) -> None:
        """Report a snapshot: the entries up to `index` now exist only in the state."""
        if self.reporting is not None:
            size = self.directory.state_path.stat().st_size
            self.reporting.snapshot_created(index, term, size)

    def _log_lost(self, groups: list[str]) -> None:
        self.log.error("the log's size cap removed events that groups had not read", groups=groups)
