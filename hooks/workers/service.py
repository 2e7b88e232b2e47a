"""The hook service that a node runs on behalf of one connected worker.

A worker is an external process that has the code of some hooks. The node reads the log, schedules
the attempts and commits their outcomes with the same `HookService` as for its own handlers, but the
runner sends each attempt to the worker. A *lane* is that service's state for one handler.

Each such service is a separate member of the consumer groups. So workers share partitions as nodes
do, and each has its own slots and buffers.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.execution.events.states import KeyState
from hooks.execution.membership.registration import Registrar
from hooks.execution.membership.resumption import Resumption
from hooks.execution.service import HookService
from hooks.execution.work.handler_work import HandlerWork
from hooks.execution.work.held import Quota
from hooks.limits import WORKER_BUFFERED_BYTES_MAX
from hooks.ports import ClusterPort
from hooks.replicated import worker_hooks
from hooks.routing import Decision, RoutingVerdict
from hooks.workers.runner import WorkerRunner
from pubsub import group_reads
from tremula.runtime.api.delivery import Delivery

_NAME_LENGTH: Final = 48  # of the part of a member's name that the worker chooses
_OVER_QUOTA: Final = (
    "its effects exceed the daily quota, so they wait for the next day or a larger one"
)


def _has_waits(work: HandlerWork) -> bool:
    """Return whether its worker would continue a snooze or a retry through another node."""
    keys = (key for each in work.partitions.values() for key in each.queues.values())
    return work.definition.hands_over_keys and any(key.is_repeating for key in keys)


class _Deployed(Registrar):
    """Registers nothing, because a worker's handlers are deployed before its service starts."""

    async def run(self) -> None:
        self.is_settled = True
        self._on_change()


class WorkerService(HookService):
    """Runs the handlers of one worker while they belong to its principal, `owner`."""

    _registrar_class = _Deployed

    def __init__(
        self,
        port: ClusterPort,
        handlers: Sequence[HandlerDefinition],
        runner: WorkerRunner,
        parent: HookService,
        *,
        worker: str,
        owner: str,
        read_quota: Callable[[], Quota | None],
        resumption: Resumption,
    ) -> None:
        self._owner = owner
        self._redact = runner.redact
        self._runner = runner
        self._siblings = parent.worker_services
        name = re.sub(r"[^A-Za-z0-9._-]", "-", worker[:_NAME_LENGTH])
        suffix = resumption.suffix or f"{int(port.random() * 2**32):08x}"
        buffered_bytes = min(parent.limits.buffered_bytes_max, WORKER_BUFFERED_BYTES_MAX)
        super().__init__(
            port,
            handlers,
            {HandlerType.IN_PROCESS: runner},
            boot_id=f"{name}.{suffix}",
            limits=replace(parent.limits, buffered_bytes_max=buffered_bytes),
            history=parent.history,
        )
        # `_jobs` runs job queues on the node, which this service must not do.
        self._jobs.retire()
        self._lanes.has_siblings = True
        self._checkpoints.on_given_up = runner.report_given_up
        self._checkpoints.read_quota = read_quota
        self._lanes.handovers.resumption = resumption
        for survivor in runner.survivors.values():
            survivor.on_end.append(partial(self.visit, survivor.handler))

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        self._siblings.append(self)
        try:
            await super().run(task_status=task_status)
        finally:
            self._siblings.remove(self)

    def stop_starting(self) -> None:
        """Start no attempt between now and the call of `stop`."""
        self._stopping = True

    def start_only_survivors(self) -> None:
        self._attempts.starts_new = False

    @property
    def has_survivors(self) -> bool:
        """Whether attempts of the worker's earlier sessions may yet become its own."""
        unadopted = self._lanes.handovers.resumption.survivors.values()
        if not self.is_settled and any(each.by_key for each in unadopted):
            return True
        return any(work.scheduler.survivors for work in self.works)

    def recheck_worker(self) -> None:
        """Note that the worker may have become able or unable to run code."""
        self._lanes.mark_stale(self.lanes)
        self.wake()

    @property
    def can_move(self) -> bool:
        """Whether the service of another node could continue all that this one would."""
        bound = [work for work in self.works if not work.definition.hands_over_keys]
        if self._stopping:  # it releases its waiting events anyway
            return not any(work.running or work.finished for work in bound)
        return not any(work.has_events for work in bound)

    @property
    def may_hold_keys(self) -> bool:
        """Whether it is in a group, or has asked to join one."""
        is_joining = any(lane.is_joining for lane in self.lanes)
        return is_joining or bool(group_reads.memberships(self.port.connection, self.member))

    def _is_running(self) -> bool:
        if self._lanes.handovers.resumption.may_return and any(map(_has_waits, self.works)):
            return True
        return super()._is_running() or bool(self._runner.survivors)

    def _stop_attempts(self) -> None:
        super()._stop_attempts()
        for survivor in self._runner.survivors.values():
            survivor.discard()

    @property
    def needs_membership(self) -> bool:
        """Whether it should be a member of some group by now."""
        return any(lane.is_wanted and not (lane.problem or lane.delay) for lane in self.lanes)

    def stalls(self) -> dict[str, str]:
        over_quota = {
            lane.name: _OVER_QUOTA
            for lane in self.lanes
            if lane.is_over_quota or lane.work.scheduler.waiting.get(KeyState.QUOTA)
        }
        return super().stalls() | over_quota

    def standby(self) -> dict[str, str]:
        """Return the reason for each handler that gets no events."""
        reasons = {lane.name: lane.problem or lane.delay for lane in self.lanes} | self.stalls()
        gone = "it was forgotten, or taken over by the nodes or a worker with other rights"
        return {
            handler.name: reason
            for handler in self._own_handlers
            if (reason := reasons.get(handler.name, gone))
        }

    def superseded(self) -> list[HandlerDefinition]:
        """Return the handlers that run again only if they are deployed again."""
        wanted = {lane.name for lane in self.lanes if lane.is_eligible}
        return [handler for handler in self._own_handlers if handler.name not in wanted]

    def _collect_handlers(self) -> tuple[HandlerDefinition, ...]:
        return tuple(filter(self._is_own, self._own_handlers))

    def _is_own(self, handler: HandlerDefinition) -> bool:
        found = worker_hooks.find(self.port.connection, handler.name)
        if found is None or found.is_released:
            return False
        return found.owner == self._owner and found.key_prefixes == handler.key_prefixes

    def _decide_filter(self, handler: HandlerDefinition, delivery: Delivery) -> Decision | None:
        """Show a filter only what the worker may read. The runner fails any other event."""
        shown = self._redact(delivery)
        return (
            Decision(RoutingVerdict.MATCH)
            if shown is None
            else self._filters.decide(handler, shown)
        )

    def _decide_awaited(self, handler: HandlerDefinition, delivery: Delivery) -> Decision | None:
        """Decide whether a handler in `after` gets an event, and so has to be waited for.

        For a redacted event, assume that it does: the result of its filter could reveal hidden
        data.
        """
        is_whole = self._redact(delivery) is delivery
        return (
            super()._decide_awaited(handler, delivery)
            if is_whole
            else Decision(RoutingVerdict.MATCH)
        )
