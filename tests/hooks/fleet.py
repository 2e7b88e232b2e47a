"""Nodes with hook services on a fake cluster, and a record of what their handlers did."""

from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import trio

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.terms import Scope
from hooks.execution.runtime import take_over
from hooks.execution.service import HookService
from hooks.handlers.inprocess import InlineRunner
from hooks.limits import HookLimits
from tests.harness.waiting import until
from tests.hooks.fake_cluster import FakeCluster, FakePort
from tests.hooks.workbench import definition
from tremula.events.topics import Pattern
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook
from tremula.runtime.loading.registry import Registry

Body = Callable[[HookContext], Awaitable[Any]]


@dataclass(frozen=True, slots=True)
class Run:
    """One attempt that a handler started."""

    node: str
    handler: str
    key: str | None
    revision: int
    attempt: int
    token: int
    began: float
    boot: int  # how many services the node had started by then


class Node:
    """A node that can be started, stopped, cut off and killed."""

    def __init__(self, fleet: Fleet, name: str) -> None:
        self.fleet = fleet
        self.name = name
        self.port = FakePort(fleet.cluster, name, seed=len(fleet.nodes))
        self.boots = 0
        self.service: HookService
        self._scope = trio.CancelScope()
        self._stopped = trio.Event()

    async def start(self) -> None:
        self.service = self._create_service(None)
        self._scope, self._stopped = trio.CancelScope(), trio.Event()
        await self.fleet.nursery.start(self._run, self.service, self._scope, self._stopped)

    async def reload(self) -> None:
        """Replace the service with one that has the fleet's current handlers, and wait until the
        old one has stopped."""
        old, stopped = self.service, self._stopped
        old.retire()
        self.service = new = self._create_service(old)
        self._scope, self._stopped = trio.CancelScope(), trio.Event()
        await self.fleet.nursery.start(self._run, new, self._scope, self._stopped)
        await take_over(new, old)
        await stopped.wait()

    def _create_service(self, predecessor: HookService | None) -> HookService:
        self.boots += 1
        registry = Registry()
        for handler in self.fleet.handlers:
            registry.add(self._recording_handler(handler.name))
        runner = InlineRunner(registry, self.port.log, self.fleet.limits)
        return HookService(
            self.port,
            self.fleet.handlers,
            {HandlerType.IN_PROCESS: runner},
            boot_id=str(self.boots),
            publish_topics=self.fleet.publish_topics,
            load_problems=self.fleet.load_problems,
            predecessor=predecessor,
            limits=self.fleet.limits,
        )

    async def stop(self) -> None:
        await self.service.stop()
        await self._stopped.wait()

    async def kill(self) -> None:
        """Stop without notifying the cluster, like kill -9."""
        self._scope.cancel()
        await self._stopped.wait()

    async def _run(
        self,
        service: HookService,
        scope: trio.CancelScope,
        stopped: trio.Event,
        task_status: trio.TaskStatus[None],
    ) -> None:
        with scope:
            await service.run(task_status=task_status)
        stopped.set()

    def _recording_handler(self, name: str) -> Body:
        body, boot = self.fleet.bodies[name], self.boots

        @hook(name=name)
        async def handler(context: HookContext) -> object:
            fleet = self.fleet
            run = Run(
                self.name, name, context.key, context.revision, context.attempt,
                context.fencing_token, trio.current_time(), boot,
            )  # fmt: skip
            fleet.begun.append(run)
            per_node = any(h.name == name and h.scope is Scope.NODE for h in fleet.handlers)
            running = (f"{name}@{self.name}" if per_node else name, context.key)
            fleet.overlaps += running in fleet.running
            fleet.running.append(running)
            try:
                result = await body(context)
            finally:
                fleet.running.remove(running)
            fleet.ended.append(run)
            return result

        return handler


class Fleet:
    """Several nodes with the same handlers."""

    def __init__(self, nursery: trio.Nursery, limits: HookLimits) -> None:
        self.nursery = nursery
        self.limits = limits
        self.cluster = FakeCluster()
        self.handlers: list[HandlerDefinition] = []
        self.bodies: dict[str, Body] = {}
        self.publish_topics: tuple[Pattern, ...] = ()
        self.load_problems: dict[str, str] = {}
        self.nodes: dict[str, Node] = {}
        self.begun: list[Run] = []
        self.ended: list[Run] = []
        self.running: list[tuple[str, str | None]] = []
        self.overlaps = 0  # how often two attempts ran for one key at once

    def add_handler(self, name: str, body: Body, **keys: object) -> None:
        """Add a handler to all nodes."""
        self.handlers.append(definition(**{"name": name, "start": "earliest", **keys}))
        self.bodies[name] = body

    async def start(
        self, *names: str, labels: Mapping[str, dict[str, str]] | None = None
    ) -> list[Node]:
        nodes = []
        for name in names:
            self.nodes[name] = node = Node(self, name)
            node.port.labels = (labels or {}).get(name, {})
            await node.start()
            nodes.append(node)
        return nodes

    def revisions(self, handler: str, node: str | None = None) -> list[int]:
        """Return the revisions that a handler completed, in order, on one node or on all."""
        return [
            run.revision
            for run in self.ended
            if run.handler == handler and node in (None, run.node)
        ]

    async def until_done(self, handler: str, revision: int | None = None) -> None:
        """Wait until the cluster has recorded all events up to `revision` as handled."""
        target = self.cluster.revision if revision is None else revision
        await until(lambda: self.cluster.describe_group(handler)["floor"] >= target)


@asynccontextmanager
async def running_fleet(**limits: int) -> AsyncIterator[Fleet]:
    """Run a fleet whose nodes stop at the end of the block."""
    async with trio.open_nursery() as nursery:
        fleet = Fleet(nursery, HookLimits(**limits))
        nursery.start_soon(fleet.cluster.expire_members)
        yield fleet
        nursery.cancel_scope.cancel()


async def returns_immediately(context: HookContext) -> None:
    """Return immediately."""


async def takes_10_ms(context: HookContext) -> None:
    await trio.sleep(0.01)


def assert_in_order(fleet: Fleet, handler: str) -> None:
    """Assert that attempts for a key never overlapped and ran in log order."""
    assert fleet.overlaps == 0
    by_key = defaultdict(list)
    for run in fleet.ended:
        if run.handler == handler:
            by_key[run.key].append(run.revision)
    for revisions in by_key.values():
        firsts = list(dict.fromkeys(revisions))
        assert firsts == sorted(firsts)
