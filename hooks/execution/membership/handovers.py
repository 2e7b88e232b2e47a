"""Declare a member's status and the keys that it still holds (docs/adr/0109-handovers.md).

`reconcile` compares what the cluster has stored for a lane with what should be there, and sends
the difference. So a lost or late write, or a wrong suspicion, is corrected by the next one.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import trio

from hooks.attempts.runner import Runner
from hooks.configuration.definition import HandlerType
from hooks.execution.events.survivors import Survivors
from hooks.execution.membership.availability import STALL_MS
from hooks.execution.membership.lane import Lane, Membership
from hooks.execution.membership.resumption import Resumption, stop_survivors
from hooks.execution.membership.session import MemberSession
from hooks.execution.work.handover import held_keys
from hooks.limits import HookLimits
from hooks.ports import ClusterPort, Unavailable
from hooks.replicated.holdings import declaration_of
from pubsub import group_reads
from pubsub.consumer_groups.handing_over import REPLACED
from pubsub.group_state.handovers import Status, checksum_of, replaces
from tremula.values.rejection import Rejection

CHECK_EVERY_MS: Final = 250  # while a lane runs attempts or is in trouble


@dataclass(eq=False, repr=False)
class Handovers:
    """The declarations of one member. `_on_change` must make a lane read its assignments again."""

    _port: ClusterPort
    _session: MemberSession
    _runners: Mapping[HandlerType, Runner]
    _limits: HookLimits
    _on_change: Callable[[Lane], None]
    resumption: Resumption = field(default_factory=Resumption)

    async def join(self, lane: Lane) -> Rejection | None:
        """Join a lane's group, in place of the earlier members of the same worker."""
        survivors = self.resumption.survivors.get(lane.name, Survivors())
        if lane.definition.hands_over_keys:
            await stop_survivors(survivors.without_key)
            return await self._enter(lane, survivors)
        if any(replaces(each, self._session.member) for each in self._members(lane)):
            return REPLACED
        has_outcomes = any(not each.is_running for each in survivors)
        await stop_survivors(survivors)
        refusal = await self._session.join(lane.definition, defines=not lane.is_on_demand)
        if has_outcomes:
            await self._let_earlier_commit(lane)
        for member in self._earlier(lane):
            await self._session.remove_member(lane.placement.group, member)
        return refusal

    async def _let_earlier_commit(self, lane: Lane) -> None:
        """Give a node that may only be paused some time to commit the outcomes that it has got."""
        with trio.move_on_after(self._limits.keepalive_ms / 1000):
            for member in self._earlier(lane):
                node = member.rpartition("/")[0]
                while self._port.is_connected(node) and member in self._earlier(lane):  # noqa: ASYNC110
                    await trio.sleep(CHECK_EVERY_MS / 1000)

    def _earlier(self, lane: Lane) -> list[str]:
        return [each for each in self._members(lane) if replaces(self._session.member, each)]

    def _members(self, lane: Lane) -> list[str]:
        """Return the members among which a worker may have other sessions."""
        if not self.resumption.identity:
            return []
        return group_reads.members_of(self._port.connection, lane.placement.group)

    async def _enter(self, lane: Lane, survivors: Survivors) -> Rejection | None:
        inherited: Any = ()

        async def submit(arguments: Sequence[Any]) -> object:
            nonlocal inherited
            group, member, ttl_ms, *_ = arguments
            status = self._status(lane, self._port.monotonic_ms(), is_stopping=False)
            declaration = [*declaration_of(lane.definition, status)]
            keys = [*map(checksum_of, survivors.by_key)]
            joining = [group, member, ttl_ms, self._session.predecessor]
            inherited = await self._port.submit("group.enter", [*joining, declaration, keys])
            if keys and self._session.group_in_transition(lane.definition):  # it leaves again
                await stop_survivors(survivors)
            return inherited

        refusal = await self._session.join(lane.definition, submit=submit)
        if refusal is None:
            self.resumption.adopt(lane.work, set(inherited), self._port.monotonic_ms())
        return refusal

    def reconcile(
        self, lane: Lane, nursery: trio.Nursery, now_ms: int, is_stopping: bool
    ) -> int | None:
        """Send what has changed. Return when to call again."""
        if now_ms < lane.status_due_ms and not lane.holdings.handovers:
            return lane.status_due_ms if lane.work.running or lane.is_troubled else None
        is_member = lane.membership in (Membership.MEMBER, Membership.DRAINING)
        if not (is_member and lane.definition.hands_over_keys) or lane.is_stale:
            return None
        lane.status_due_ms = now_ms + CHECK_EVERY_MS
        self._observe(lane, now_ms)
        if not lane.is_declaring:
            status = self._status(lane, now_ms, is_stopping=is_stopping)
            leaves_now = (is_stopping or not lane.is_wanted) and not lane.work.has_events
            is_new = status != lane.holdings.status and not leaves_now
            if (held := _narrowed(lane)) or is_new:
                lane.is_declaring = True
                nursery.start_soon(self._declare, lane, status if is_new else None, held)
        return lane.status_due_ms if lane.work.running or lane.is_troubled else None

    def _observe(self, lane: Lane, now_ms: int) -> None:
        """Record whether its runner is stalled, or overdue attempts fill its slots."""
        work, definition = lane.work, lane.definition
        is_overdue = now_ms > work.started_ms + definition.timeout_ms + self._limits.host_grace_ms
        runner = self._runners[definition.type]
        is_stuck = is_overdue and work.running >= definition.concurrency
        is_stalled = is_stuck or runner.is_silent or runner.is_stalled(definition)
        lane.availability.record(now_ms, is_stalled=is_stalled, is_silent=runner.is_silent)

    def _status(self, lane: Lane, now_ms: int, *, is_stopping: bool) -> Status:
        runner = self._runners[lane.definition.type]
        if runner.is_lost:
            return Status.FAILED
        is_needed = not lane.holdings.has_substitute
        status = lane.availability.status(lane.holdings.status, now_ms, is_needed=is_needed)
        if runner.has_suspect() and not runner.is_silent:
            status = min(status, Status.ASIDE)  # with `overlap`, the suspect would start again
        return max(status, Status.ASIDE) if is_stopping or not lane.is_wanted else status

    def release_unstarted(self, lane: Lane, now_ms: int, is_stopping: bool) -> None:
        """Leave those events of former partitions to their owners that cannot run here."""
        self._observe(lane, now_ms)
        stalled_ms = lane.availability.stalled_ms(now_ms)
        owns_none = all(each.is_former for each in lane.holdings.assignments)
        is_stuck = stalled_ms >= STALL_MS and owns_none and now_ms >= lane.recall_ms
        has_moved = not lane.is_declaring and any(
            each.keys is None for each in lane.holdings.handovers
        )
        if lane.work.running and (is_stuck or (has_moved and lane.availability.has_stalled)):
            lane.recall_ms = now_ms + CHECK_EVERY_MS
            self._runners[lane.definition.type].recall(lane.definition)
        if is_stopping or stalled_ms >= STALL_MS or now_ms < lane.recall_ms:
            stays = not is_stopping or self.resumption.may_return
            keeps_waiting = stays and stalled_ms < self._limits.member_ttl_ms
            lane.work.trim_former(keeps_waiting=keeps_waiting)

    async def _declare(self, lane: Lane, status: Status | None, held: list[list[int]]) -> None:
        declaration = None if status is None else [*declaration_of(lane.definition, status)]
        arguments = [lane.placement.group, self._session.member, declaration, held]
        try:
            has_failed = isinstance(await self._port.submit("group.declare", arguments), Rejection)
        except Unavailable:
            has_failed = True
        if has_failed:
            await trio.sleep(self._limits.rejected_pause_ms / 1000)
        lane.is_declaring = False
        self._on_change(lane)


def _narrowed(lane: Lane) -> list[list[int]]:
    """Return `[partition, token, checksum, ...]` for each handover that holds too many keys."""
    narrowed = []
    for each in lane.holdings.handovers:
        keys = held_keys(
            lane.work.partitions.get(each.partition), each.partition, lane.work.scheduler
        )
        if each.keys is None or each.keys - keys:
            narrowed.append([each.partition, each.token, *sorted(keys)])
    return narrowed
