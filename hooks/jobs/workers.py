"""Work on each queue that this node has handlers for.

The hook service calls `set_handlers` whenever its handlers change. Each queue gets a
`NodeExecutor`, which claims and runs its jobs. If the handlers of a queue change, the old executor
*retires*: it finishes its jobs and takes no more, while a new one starts. Both share one limiter
for each handler, so that together they stay within the handler's `concurrency`.

A slow node also retires an executor, as long as faster workers have all of its functions.
"""

from collections.abc import Iterable, Mapping

import trio

from hooks.attempts.history import History
from hooks.attempts.runner import Runner
from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.jobs.async_limits import attempts_max
from hooks.jobs.attempts import JobAttempts
from hooks.jobs.executor import NodeExecutor
from hooks.limits import HookLimits
from hooks.ports import ClusterPort
from pubsub.group_state.job_definitions import functions_by_worker
from tremula.jobs.validation import QUEUE_PREFIX


class Workers:
    """Keeps one executor per queue."""

    def __init__(
        self,
        port: ClusterPort,
        runners: Mapping[HandlerType, Runner],
        limits: HookLimits,
        history: History,
        predecessor: Workers | None = None,
    ) -> None:
        """Jobs that `predecessor` still runs after a reload count toward `concurrency`."""
        self._limiters: dict[str, trio.CapacityLimiter] = (
            predecessor._limiters if predecessor else {}
        )
        self._port = port
        self._attempts = JobAttempts(port, runners, limits, history)
        self._slots_max = limits.attempts_in_flight_max
        self._executors: list[NodeExecutor] = []
        self._nursery: trio.Nursery | None = None
        self._handlers: dict[str, tuple[HandlerDefinition, ...]] = {}  # by queue
        self._wanted: dict[str, tuple[HandlerDefinition, ...]] = {}
        self._is_retired = False

    @property
    def in_flight(self) -> int:
        """The number of jobs in flight."""
        return sum(len(executor.in_flight) for executor in self._executors)

    def running_of(self, name: str) -> int:
        """Return the number of a handler's running jobs."""
        is_served = any(
            each.name == name for executor in self._executors for each in executor.handlers
        )
        return self._limiters[name].borrowed_tokens if is_served else 0

    def set_handlers(self, handlers: Iterable[HandlerDefinition], nursery: trio.Nursery) -> None:
        """Switch to these handlers. Running jobs finish with their old definition."""
        self._nursery = nursery
        self._handlers = {}
        for handler in handlers:
            if handler.queue is not None:
                self._handlers[handler.queue] = (*self._handlers.get(handler.queue, ()), handler)
        self.reconcile()

    def reconcile(self) -> None:
        """Start and retire executors, after the handlers or the node's slowness have changed."""
        if self._is_retired or self._nursery is None:
            return
        wanted = {
            queue: handlers
            for queue, handlers in self._handlers.items()
            if not self._should_yield(queue)
        }
        if wanted == self._wanted:
            return
        for executor in self._executors:
            if wanted.get(executor.queue) != executor.handlers:
                executor.retire()
        for queue, queue_handlers in wanted.items():
            if self._wanted.get(queue) != queue_handlers:
                for each in queue_handlers:
                    free = self._limiters.setdefault(each.name, trio.CapacityLimiter(1))
                    free.total_tokens = attempts_max(each)
                executor = NodeExecutor(
                    self._port,
                    self._attempts,
                    queue,
                    queue_handlers,
                    self._slots_max,
                    self._limiters,
                )
                self._executors.append(executor)
                self._nursery.start_soon(self._run, executor)
        self._wanted = wanted

    def _should_yield(self, queue: str) -> bool:
        slow = self._port.slow_nodes()
        if self._port.node not in slow:
            return False
        group = QUEUE_PREFIX + queue
        elsewhere: set[str] = set()
        for worker, functions in functions_by_worker(self._port.connection, group).items():
            if worker.rpartition("/")[0] not in slow:  # a node's worker is named NODE/ID
                elsewhere.update(functions)
        return all(each.job and each.job.text in elsewhere for each in self._handlers[queue])

    def retire(self) -> None:
        """Stop taking jobs."""
        self._is_retired = True
        for executor in self._executors:
            executor.retire()

    def stop(self) -> None:
        """Stop the running jobs and return them to their queues."""
        for executor in self._executors:
            executor.stop_all()

    async def wait_ended(self) -> None:
        """Wait until all taken jobs have ended and been reported."""
        for executor in list(self._executors):
            await executor.ended.wait()

    async def _run(self, executor: NodeExecutor) -> None:
        await executor.run()
        self._executors.remove(executor)
