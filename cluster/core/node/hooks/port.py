"""Connect the hook service to its node.

The package `hooks` runs handlers, and knows the cluster only through the protocol `ClusterPort`.
`HookPort` implements that: it reads from this node's replica, and writes through the node's
in-process client. It also owns the handlers' life cycle: `run` loads their code, `serve` starts
them once the node has a state, and `stop` lets running attempts finish.
"""

from collections import ChainMap, deque
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import Any, Protocol

import apsw
import trio

from cluster.core.access.worker_view import FilterView
from cluster.core.config import NodeConfig
from cluster.core.machine import kv_table
from cluster.core.net.network import Network
from cluster.core.node.hooks import client
from cluster.core.node.hooks.key_reads import KeyReads
from cluster.core.node.hooks.reload import HookReload
from cluster.core.node.local_client import LocalClient
from cluster.core.node.replica import Replica
from cluster.core.node.reporting import NodeReporter
from cluster.core.system.blocking import Blocking
from cluster.core.system.findings import Finding, QuotingDetail
from cluster.core.system.logs import NodeLog
from hooks.conditions.condition import load_warning
from hooks.conditions.evaluator import Evaluator, WorkerEvaluator
from hooks.configuration.sections import HooksConfig
from hooks.control.long_waits import failing_events
from hooks.control.rivals import rival_hooks
from hooks.control.waiters import Waiters
from hooks.execution.generation import HookEnvironment
from hooks.execution.runtime import HookRuntime
from hooks.ports import Spawn, Unavailable
from pubsub.group_state import first_failures
from pubsub.index.event_query import Filter, MatchPage
from tremula.client.api.jobs.consumer import Jobs
from tremula.events.event import Event
from tremula.limits.events import HAZARD_TEXT_BYTES_MAX, HAZARDS_TRACKED_MAX
from tremula.protocol import prefix_range
from tremula.requests.features import load_plugins
from tremula.runtime.api.context import Clients
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.key_reader import KeyReader
from tremula.runtime.loading.registry import Registry
from tremula.values.encoding import shorten

FILE_NOTES_SINCE = 4  # the newest entry version when handlers began to write file notes
PAGE_ROWS = 256  # rows read before Raft gets a chance to run


class HandlerPlatform(Protocol):
    """What handlers need from the machine that they run on."""

    network: Network
    random: Random
    environment: Mapping[str, str]
    spawn: Spawn
    blocking: Blocking
    registry: Registry | None  # of Python handlers that run in the node's own process

    def wall_ms(self) -> int: ...


class HookPort:
    """Implements hooks.ports.ClusterPort for one node and owns its HookRuntime."""

    def __init__(
        self,
        config: NodeConfig,
        host: HandlerPlatform,
        replica: Replica,
        local_client: LocalClient,
        token: str,
        log: NodeLog,
    ) -> None:
        self.log = log
        self.on_replaced: list[Callable[[], None]] = []  # called by `replace`
        self.before_serving: list[Callable[[], Awaitable[None]]] = []
        self.while_stopping: list[Callable[[], Awaitable[None]]] = []
        self.open_jobs: Callable[[str, int, trio.Nursery], Jobs]  # set by a plugin
        self.slow_nodes: Callable[[], set[str]] = set  # replaced by a plugin
        self._config = config
        self._host = host
        self._replica = replica
        self.key_reads = KeyReads(replica)
        self.fetch_keys: KeyReader = self.key_reads.read
        self._client = local_client
        self._token = token
        self._reporting: NodeReporter | None = None  # set by `serve`
        self._nursery: trio.Nursery | None = None
        self._unsent_hazards: deque[list[str]] = deque()
        self.skipped_ms = 0  # by `Cluster.advance`, in simulated tests
        self.is_loaded = False
        self.registered = trio.Event()  # the handlers with which the node started have their groups
        self.is_upgraded = False
        limits = config.limits.hooks
        self.evaluator = Evaluator()
        if host.registry is None:  # with a registry, as in the simulator, everything is in-process
            self.evaluator = WorkerEvaluator(host.spawn, host.environment, log)
        self.waits = trio.CapacityLimiter(limits.waits_max)
        self.waiters = Waiters(self)
        self.backtests = trio.CapacityLimiter(limits.backtests_max)
        environment = HookEnvironment(
            port=self,
            environment=host.environment,
            module_paths=(str(config.folder),),  # modules are next to the configuration file
            limits=limits,
            spawn=host.spawn,
            client=client.factory(config, token),
            clients=self._inline_clients,
            built_in=dict(ChainMap(*(each.handler_types for each in load_plugins("node_plugin")))),
            run_blocking=host.blocking,
        )
        boot_id = f"{host.random.getrandbits(48):012x}"
        started_ms = host.wall_ms()  # before the hooks directory is read
        self.runtime = HookRuntime(
            environment, config.hooks, boot_id=boot_id, registry=host.registry
        )
        self.reload = HookReload(
            config,
            self.runtime,
            environment=host.environment,
            blocking=host.blocking,
            log=log,
            started_ms=started_ms,
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Load the handlers, or raise what is wrong with them.

        They run from `serve` until `stop`.
        """
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                await nursery.start(self.runtime.run)
                self.is_loaded = True
                task_status.started()
        finally:
            self._nursery = None

    def note_opened_state(self) -> None:
        """Note which release has left the state, before an entry changes its version."""
        machine = self._replica.machine
        self.is_upgraded = machine.applied_index > 1 and machine.entry_version < FILE_NOTES_SINCE

    async def serve(self, reporting: NodeReporter) -> None:
        """Start running handlers and serving requests about them. The node must have a state."""
        self._reporting = reporting
        nursery = self._nursery
        assert nursery is not None, "the handlers are loaded first"
        for prepare in self.before_serving:
            await prepare()
        await self.runtime.serve()
        nursery.start_soon(self.evaluator.run)
        nursery.start_soon(self.reload.run, reporting)
        nursery.start_soon(self.waiters.run)
        nursery.start_soon(self._finish_start, reporting)

    async def _finish_start(self, reporting: NodeReporter) -> None:
        """Publish this node's events once its handlers have their groups, and so will get them."""
        # A reload may replace the service meanwhile.
        while self.runtime.service is not None and not self.runtime.service.has_groups:
            await self.runtime.service.changed.wait()
        self.registered.set()
        reporting.release()

    @property
    def is_running(self) -> bool:
        """Whether the service has started and not stopped."""
        return self.runtime.service is not None and self._nursery is not None

    def findings(self) -> Iterator[Finding]:
        """Yield a `cluster doctor` warning for each handler that keeps failing or will fail."""
        if self.runtime.service is None:
            return
        if self._is_quorum_slow():
            text = "every write waits for an fsync of 2 s or more, so hooks may lose their leases"
            remedy = "If the log has `hook lease ended`, set limits.hooks.member_ttl to ten fsyncs."
            yield Finding("handlers", "warning", text, remedy)
        for handler in self.runtime.service.handlers:
            if warning := load_warning(handler.filter):
                text = f"{handler.name}: {warning}"
                yield Finding("handlers", "warning", text, "Correct the filter.")
        for each in failing_events(self.runtime.service):
            text = f"{each.handler}: event {each.revision} has failed {each.failures} times"
            error = None if each.error is None else each.error.splitlines()[-1]
            yield Finding("handlers", "warning", QuotingDetail.of(text, error), each.remedy)
        for name, standby, is_move in rival_hooks(self.runtime.service):
            text = QuotingDetail.of(f"{name}: the hook of a worker is {standby}", None)
            yield Finding("handlers", "warning" if is_move else "problem", text)

    @property
    def in_flight(self) -> int:
        """The number of running attempts."""
        return 0 if self.runtime.service is None else self.runtime.service.in_flight

    def note_erasure(self, revision: int) -> None:
        """Notify the running hook service, if there is one, of an erasure."""
        if self.runtime.service is not None:
            self.runtime.service.note_erasure(revision)

    def reload_soon(self, config: HooksConfig) -> None:
        """Start `replace` in a task, for programs whose hooks do not come from a file."""
        assert self._nursery is not None, "it must run"
        self._nursery.start_soon(self.replace, config)

    async def replace(self, config: HooksConfig) -> None:
        """Replace the running hooks with those of `config`."""
        await self.runtime.reload(config)
        for callback in self.on_replaced:
            callback()

    def _inline_clients(self, nursery: trio.Nursery) -> Clients:
        host = self._host
        return client.InlineClients(nursery, self._config, host.network, host.random, self._token)

    async def wait_leader_scope_idle(self) -> None:
        """During shutdown, wait until no leader-only handler is running."""
        if self.runtime.service is not None:
            await self.runtime.service.leader_scope_idle.wait()

    async def stop(self) -> None:
        """Finish running attempts, checkpoint them and leave the groups, so that none runs
        again."""
        async with trio.open_nursery() as nursery:
            for stop in self.while_stopping:
                nursery.start_soon(stop)
            await self.runtime.stop()
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()

    # --- hooks.ports.ClusterPort ---

    def read_key(self, key: str) -> kv_table.KeyRow | None:
        return self._replica.machine.get(key)

    def read_range(
        self, start: str, end: str, limit: int, keys_only: bool
    ) -> tuple[list[kv_table.KeyRow], bool]:
        machine = self._replica.machine
        return kv_table.range_(
            machine.connection, start, end, limit, keys_only=keys_only,
            expired_until_ms=machine.expired_until_ms,
        )  # fmt: skip

    def may_read_key(self, key: str) -> bool:
        return True

    def filter_view(self, handler: str, delivery: Delivery) -> Delivery | None:
        """Return an event as the handler's owner may see it, or None if it is hidden."""
        return FilterView(self.connection, handler)(delivery)

    @property
    def steady_ms(self) -> int:
        return self._replica.machine.steady_ms

    @property
    def node(self) -> str:
        return self._replica.name

    @property
    def cluster_id(self) -> str:
        return self._replica.machine.cluster_id

    @property
    def connection(self) -> apsw.Connection:
        return self._replica.machine.connection

    @property
    def revision(self) -> int:
        return self._replica.machine.revision

    async def submit(
        self, name: str, arguments: Sequence[object], *, actor: str | None = None
    ) -> Any:
        return await self._client.submit(name, arguments, actor=actor)

    def failing_for_ms(self, group: str, revision: int) -> int | None:
        """Return the time since an event's first recorded failure, or None if it has none."""
        machine = self._replica.machine
        since_ms = first_failures.find(machine.connection, group, revision)
        return None if since_ms is None else machine.elapsed_ms - since_ms

    def read_events(self, from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
        return self._replica.read_events(from_revision, events_max, bytes_max)

    def find_event(self, wanted: Filter, first: int, last: int) -> MatchPage:
        assert self._replica.index is not None, "the state is open"
        return self._replica.index.find(self.connection, wanted, first, last)

    def members(self) -> list[tuple[str, str]]:
        return sorted((name, address) for name, _, address, *_ in self._replica.machine.members)

    def needs_long_leases(self) -> bool:
        return self._is_quorum_slow()

    def _is_quorum_slow(self) -> bool:
        return (core := self._replica.core) is not None and core.is_quorum_slow

    def is_connected(self, node: str) -> bool:
        return (core := self._replica.core) is not None and core.is_connected(node)

    async def read_keys(
        self, selectors: Sequence[tuple[str, bool]], keys_max: int, bytes_max: int
    ) -> list[list[tuple[str, bytes]]] | None:
        """Return the keys and values for each `(key, is_prefix)`, or None if they exceed a limit.

        All come from one revision. The first pass lets other tasks run between pages. If the state
        changes meanwhile, a second pass reads everything without yielding.
        """
        for may_yield in (True, False):
            revision, keys, size = self.revision, 0, 0
            found: list[list[tuple[str, bytes]]] = [[] for _ in selectors]
            for index, rows in self._pages(selectors):
                found[index] += [(row.key, row.value or b"") for row in rows]
                keys, size = keys + len(rows), size + sum(len(row.value or b"") for row in rows)
                if keys > keys_max or size > bytes_max:
                    return None
                if may_yield:
                    await trio.lowlevel.checkpoint()
                    if revision != self.revision:
                        break
            else:
                break
        return found

    def _pages(
        self, selectors: Sequence[tuple[str, bool]]
    ) -> Iterator[tuple[int, list[kv_table.KeyRow]]]:
        for index, (key, is_prefix) in enumerate(selectors):
            start, end = prefix_range(key) if is_prefix else (key, None)
            after, more = None, True
            while more:
                expired_until_ms = self._replica.machine.expired_until_ms
                rows, more = kv_table.range_(
                    self.connection, start, end, PAGE_ROWS, after, expired_until_ms=expired_until_ms
                )
                after = rows[-1].key if rows else None
                yield index, rows

    @property
    def is_leader(self) -> bool:
        core = self._replica.core
        return core is not None and core.is_leader and core.ready_to_lead

    @property
    def labels(self) -> Mapping[str, str]:
        return self._config.node.labels

    def jobs(self, queue: str, places: int) -> Jobs:
        assert self._nursery is not None, "it runs"
        return self.open_jobs(queue, places, self._nursery)

    def count_cancellations(self) -> int:
        return self._replica.machine.wakeups.cancelled_jobs

    def watch_applied(
        self, callback: Callable[[], None], needs_events: Callable[[], bool] | None = None
    ) -> Callable[[], None]:
        """Call `callback` when the leader or metadata changes. Return a function that stops this.

        With `needs_events`, also call it after any applied entries while that returns True, or
        while an event could wake a sleeping consumer group.
        """
        replica = self._replica

        def is_waiting() -> bool:
            assert needs_events is not None, "only then is it registered"
            return needs_events() or replica.machine.has_sleeping_groups

        def applied() -> None:
            if replica.machine.changed_metadata or is_waiting():
                callback()

        places: list[tuple[list[Any], object]] = [(replica.on_leader, callback)]
        if needs_events is None:
            places.append((replica.on_metadata, callback))
        else:
            places += (replica.on_applied, applied), (replica.waiters, is_waiting)
        for listeners, listener in places:
            listeners.append(listener)

        def unwatch() -> None:
            for listeners, listener in places:
                listeners.remove(listener)

        return unwatch

    def command_ended(self, handler: str, topic: str, hops: int, *, failed: bool) -> None:
        if self._reporting is not None:
            self._reporting.command_ended(handler, topic, hops, failed=failed)

    def record_hazard(self, handler: str, function: str, kind: str, message: str) -> None:
        """Queue a report. If it gets lost, the hazard's next occurrence repeats it."""
        unsent = self._unsent_hazards
        if self._nursery is not None and len(unsent) < HAZARDS_TRACKED_MAX:
            if not unsent:
                self._nursery.start_soon(self._send_hazards)
            texts = [shorten(each, HAZARD_TEXT_BYTES_MAX) for each in (function, kind, message)]
            unsent.append([handler, *texts])

    async def _send_hazards(self) -> None:
        while self._unsent_hazards:
            with suppress(Unavailable):
                await self.submit("hook.hazard", self._unsent_hazards[0])
            self._unsent_hazards.popleft()

    def monotonic_ms(self) -> int:
        return int(trio.current_time() * 1000) + self.skipped_ms

    @property
    def entry_version(self) -> int:
        return self._replica.machine.entry_version

    def elapsed_ms(self) -> int:
        return self._replica.machine.elapsed_ms

    def wall_ms(self) -> int:
        return self._host.wall_ms()

    def random(self) -> float:
        return self._host.random.random()
