"""The hook service's place on a node: its port to the cluster.

What the service submits goes through the node's own client.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import apsw
import trio

from cluster.findings import Finding
from cluster.jobs.node_worker import JobsOfNode
from cluster.logs import NodeLog
from cluster.machine import kv
from cluster.node.hooks import client
from cluster.node.hooks.reload import HookReload
from cluster.protocol import prefix_range
from cluster.storage.backlogs import counting, of_group
from hooks.conditions.condition import condition
from hooks.conditions.evaluator import Evaluator, WorkerEvaluator
from hooks.configuration.config import HooksConfig
from hooks.control.failing import failing
from hooks.control.waiters import Waiters
from hooks.execution.generation import Surroundings
from hooks.execution.runtime import HookRuntime
from hooks.ports import ClientFactory, Clients
from hooks.webhooks import attempt_log
from hooks.webhooks import state as webhook_state
from pubsub.events import Event

if TYPE_CHECKING:
    from cluster.node.node import Node

READS_MAX = 3
JOBS_SINCE = 7  # the entry version
FILE_NOTES_SINCE = 4  # the entry version that was new when handlers began to leave them
PAGE_ROWS = 256  # read between two chances for Raft to run


_FORWARDING: Final = "cluster.forwarding.handler:open_forwards"


class HookPort:
    """Implements hooks.ports.ClusterPort for one node and owns its HookRuntime."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._nursery: trio.Nursery | None = None
        self.is_loaded = False
        self.is_upgraded = False
        config = node.config
        limits = config.limits.hooks
        self.evaluator = Evaluator()
        if node.registry is None:  # with a registry, as in the simulator, everything is in-process
            self.evaluator = WorkerEvaluator(node.spawn, node.environment, node.log)
        self.waits = trio.CapacityLimiter(limits.waits_max)
        self.waiters = Waiters(self)
        self.backtests = trio.CapacityLimiter(limits.backtests_max)
        surroundings = Surroundings(
            port=self,
            environment=node.environment,
            module_paths=(str(config.folder),),  # modules lie beside the file that names them
            limits=limits,
            spawn=node.spawn,
            client=client.factory(config, node.own_token),
            clients=self._inline_clients,
            built_in={"forward": ClientFactory(_FORWARDING, {})},
            aside=node.blocking,
        )
        boot_id = f"{node.random.getrandbits(48):012x}"
        self.runtime = HookRuntime(
            surroundings, config.hooks, boot_id=boot_id, registry=node.registry
        )
        self.reload = HookReload(node, self.runtime)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Load and report that, or raise what is wrong with the handlers; serve from `serve` on,
        until `stop`."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                await nursery.start(self.runtime.run)
                self.is_loaded = True
                task_status.started()
        finally:
            self._nursery = None

    async def serve(self) -> None:
        """Run handlers and answer requests about them, now that the node has a state."""
        node, nursery = self._node, self._nursery
        assert nursery is not None, "the handlers are loaded first"
        # before anything waits: the cluster may go over to newer entries at once
        machine = node.machine
        self.is_upgraded = machine.applied_index > 1 and machine.entry_version < FILE_NOTES_SINCE
        await self._compile_filters()
        await self.runtime.serve()
        nursery.start_soon(self.evaluator.run)
        nursery.start_soon(self.reload.run)
        nursery.start_soon(self.waiters.run)

    async def _compile_filters(self) -> None:
        """Compile the filters of the cluster's webhooks one by one. The service would compile all
        of them at once, which can take seconds."""
        for endpoint in webhook_state.load(self.connection):
            if isinstance(text := endpoint.definition.get("filter"), str):
                condition(text)
                await trio.lowlevel.checkpoint()

    @property
    def is_running(self) -> bool:
        """Whether it serves and has not ended."""
        return self.runtime.service is not None and self._nursery is not None

    def findings(self) -> Iterator[Finding]:
        """What `cluster doctor` should say of handlers that get nowhere."""
        if self.runtime.service is None:
            return
        for each in failing(self.runtime.service):
            text = f"{each.handler}: event {each.revision} has failed {each.failures} times"
            detail = "" if each.error is None else f": {each.error.splitlines()[-1]}"
            remedy = f"cluster hook history {each.handler}"
            yield Finding("handlers", "warning", text + detail, remedy)

    @property
    def in_flight(self) -> int:
        """Attempts of handlers that run at the moment."""
        return 0 if self.runtime.service is None else self.runtime.service.in_flight

    def reload_soon(self, config: HooksConfig) -> None:
        """Let `config` take the place of what runs, for programs whose hooks come from no file."""
        assert self._nursery is not None, "it must run"
        self._nursery.start_soon(self.take, config)

    async def take(self, config: HooksConfig) -> None:
        """Run what `config` says from now on, and tell the cluster of its schedules."""
        await self.runtime.reload(config)
        self._node.declaring.look()

    def _inline_clients(self, nursery: trio.Nursery) -> Clients:
        node = self._node
        return client.InlineClients(nursery, node.config, node.network, node.random, node.own_token)

    async def wait_free_to_follow(self) -> None:
        """While it stops: wait until no handler runs that only the leader may run."""
        if self.runtime.service is not None:
            await self.runtime.service.free_to_follow.wait()

    async def stop(self) -> None:
        """Finish what runs, write it down and leave the groups; nothing of it runs again."""
        await self.runtime.stop()
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()

    # --- hooks.ports.ClusterPort ---

    @property
    def has_jobs(self) -> bool:
        return self._node.machine.entry_version >= JOBS_SINCE

    @property
    def has_deliveries(self) -> bool:
        return self._node.machine.entry_version >= attempt_log.SINCE

    @property
    def node(self) -> str:
        return self._node.name

    @property
    def cluster_id(self) -> str:
        return self._node.cluster_id or ""

    @property
    def connection(self) -> apsw.Connection:
        return self._node.machine.connection

    @property
    def revision(self) -> int:
        return self._node.machine.revision

    @property
    def log(self) -> NodeLog:
        return self._node.log

    async def submit(
        self, name: str, arguments: Sequence[object], *, actor: str | None = None
    ) -> Any:
        return await self._node.client.submit(name, arguments, actor=actor)

    def read_events(self, from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
        return self._node.read_events(from_revision, events_max, bytes_max)

    def members(self) -> list[tuple[str, str]]:
        return sorted((row[0], row[2]) for row in self._node.machine.members)

    async def read_prefix(
        self, prefix: str, keys_max: int, bytes_max: int
    ) -> list[tuple[str, bytes]] | None:
        """See ClusterPort.read_prefix. Begins again when a page was read of another state, unless
        the state never stands still: whatever changed last has an event that is still to come."""
        start, end = prefix_range(prefix)
        found: list[tuple[str, bytes]] = []
        for _ in range(READS_MAX):
            revision, size, after, more = self.revision, 0, None, True
            found = []
            while more:
                over_ms = self._node.machine.over_ms
                rows, more = kv.range_(
                    self.connection, start, end, PAGE_ROWS, after, over_ms=over_ms
                )
                found += [(row.key, row.value or b"") for row in rows]
                size += sum(len(row.value or b"") for row in rows)
                if len(found) > keys_max or size > bytes_max:
                    return None
                after = rows[-1].key if rows else None
                await trio.lowlevel.checkpoint()
            if revision == self.revision or len(found) <= PAGE_ROWS:
                break
        return found

    @property
    def leads(self) -> bool:
        core = self._node.core
        return core is not None and core.is_leader and core.ready_to_lead

    @property
    def labels(self) -> Mapping[str, str]:
        return self._node.config.node.labels

    def jobs(self, queue: str, places: int) -> JobsOfNode:
        assert self._nursery is not None, "it runs"
        return JobsOfNode(self._node, self._nursery, queue, places)

    def watch_applied(self, callback: Callable[[], None]) -> Callable[[], None]:
        self._node.on_applied.append(callback)
        self._node.on_leader.append(callback)

        def unwatch() -> None:
            self._node.on_applied.remove(callback)
            self._node.on_leader.remove(callback)

        return unwatch

    def lag(self, described: dict[str, Any]) -> int:
        with counting(self.connection, self._node.open_index) as ask:
            return of_group(ask, described).events

    def command_ended(self, handler: str, topic: str, hops: int, *, failed: bool) -> None:
        if self._node.reporting is not None:
            self._node.reporting.command_ended(handler, topic, hops, failed=failed)

    def monotonic_ms(self) -> int:
        return int(trio.current_time() * 1000)

    def wall_ms(self) -> int:
        return self._node.wall_ms()

    def random(self) -> float:
        return self._node.random.random()
