"""Join and leave the consumer groups for the handlers of one hook service.

A *lane* is one handler on this node (`lane.py` has its states). It is *resident* if it stays open,
and *on demand* if it belongs to a webhook that has a lane only while it has events. The service
keeps the lanes in line with the cluster in three steps:

1. `apply_placements` gives each resident lane its *placement*: whether it should run on this node.
2. `refresh` passes the partitions that the cluster has assigned to a lane on to its work.
3. `reconcile` joins the lane's group, or finishes its attempts and leaves the group.

A lane on a slow node *yields*: it leaves its group if that has a member on a node that is not slow.
After a crash, it yields until the node's earlier member has expired.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import trio

from hooks.attempts.history import History
from hooks.attempts.runner import Runner
from hooks.conditions.condition import load_warning
from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.terms import Scope
from hooks.execution.events.partition import Item
from hooks.execution.events.selection import DecideFilter
from hooks.execution.membership.agenda import Agenda
from hooks.execution.membership.handovers import Handovers
from hooks.execution.membership.lane import RESTARTED, SLOW_NODE, Lane, Membership
from hooks.execution.membership.roster import (
    ActiveConfig,
    NodeInfo,
    Placement,
    members_to_evict,
    placement_of,
)
from hooks.execution.membership.session import RESIDENT_JOINS_MAX, MemberSession
from hooks.execution.reading.reader import EventReader
from hooks.execution.work import unblocking
from hooks.execution.work.handler_work import HandlerWork
from hooks.execution.work.progress import Checkpoint, HandlerProgress
from hooks.limits import HookLimits
from hooks.ports import ClusterPort, Unavailable
from hooks.replicated import holdings, pauses
from hooks.routing import view_warning
from pubsub import group_reads
from pubsub.consumer_groups.handing_over import REPLACED
from pubsub.group_state import former_patterns, given_up, inheritance, key_rates, worker_losses
from pubsub.group_state.failed_changes import of_redrive
from pubsub.group_state.group_tables import load_group
from pubsub.history import is_paused

_OUTDATED_CODES: Final = ("definition_conflict", "unknown_group", "unknown_webhook")
"""Refusals of a join whose handler was changed or deleted meanwhile. If the handler still exists,
the lane joins again with the current definition."""


def has_member_outside(port: ClusterPort, group: str, nodes: set[str]) -> bool:
    """Return whether a group has a member, named NODE/BOOT_ID, whose node is not in `nodes`."""
    members = group_reads.members_of(port.connection, group)
    return any(member.rpartition("/")[0] not in nodes for member in members)


def _witness_of(checkpoint: Checkpoint) -> Item | None:
    """Return an event that is completed only if the checkpoint has committed."""
    return next((item for item in checkpoint.items if not item.retry), None)


@dataclass(eq=False, repr=False)
class Lanes:
    """Keeps a lane for each handler that this node has code for.

    `problems` has the reason for each handler that can never run on this node.

    `on_change` is called when the partitions that a lane may work on can have changed.
    """

    _port: ClusterPort
    _session: MemberSession
    handlers: Sequence[HandlerDefinition]
    _problems: Mapping[str, str]
    _limits: HookLimits
    _history: History
    _reader: EventReader
    _on_change: Callable[[], None]
    _decide_filter: DecideFilter
    _runners: Mapping[HandlerType, Runner]

    def __post_init__(self) -> None:
        self.by_name: dict[str, Lane] = {}
        self.resident: dict[str, Lane] = {}  # those that are not on demand
        self.problems: dict[str, str] = {}  # why resident lanes do not run, as of their last visit
        self.agenda = Agenda()
        self.handovers = Handovers(
            self._port, self._session, self._runners, self._limits, self._changed
        )
        self.may_join = False  # set once the cluster's registrations are known
        self.is_retired = False  # another service is replacing this one, so join no more groups
        self.has_siblings = False  # its groups may have other live members on this node
        self._is_leader = False
        self._to_redefine: list[HandlerDefinition] = []  # their groups still have an old pattern

    def close_gone(self) -> list[str]:
        """Close the resident lanes that are gone, and return their groups."""
        gone = [lane for lane in self.resident.values() if lane.is_gone]
        for lane in gone:
            self.close(lane)
        return [lane.placement.group for lane in gone]

    def apply_placements(self, active: ActiveConfig, node_info: NodeInfo) -> None:
        """Create, update and drop lanes to match the cluster's registrations."""
        self._is_leader = node_info.is_leader
        lanes = dict(self.resident)
        for handler in self._in_join_order():
            placement = placement_of(handler, active, node_info)
            if problem := self._problems.get(handler.name):
                placement = replace(placement, is_member=False, jobs=(), problem=problem)
            if (lane := lanes.pop(handler.name, None)) is not None:
                self.place(lane, placement)
            elif (lane := self.by_name.get(handler.name)) is not None:
                self.drop(lane)  # it has run on demand so far
            else:
                self.open(placement)
        for lane in lanes.values():
            self.drop(lane)

    def _in_join_order(self) -> Sequence[HandlerDefinition]:
        """Return the handlers in the order in which they join their groups.

        If they cannot all join at once, each node starts at a different point of the list. When the
        nodes start together, every group then gets its first member sooner.
        """
        handlers = self.handlers
        if len(handlers) <= RESIDENT_JOINS_MAX:
            return handlers
        nodes = sorted({self._port.node, *(name for name, _ in self._port.members())})
        first = len(handlers) * nodes.index(self._port.node) // len(nodes)
        return [*handlers[first:], *handlers[:first]]

    def place(self, lane: Lane, placement: Placement | None) -> None:
        """Give a lane a new placement, or drop it if it cannot continue with that."""
        if placement is not None and placement.is_compatible_with(lane.placement):
            self._update(lane, placement)
        else:  # its in-flight events belong to the old group; a new lane opens once it has left
            self.drop(lane)

    @property
    def all(self) -> list[Lane]:
        """All lanes, in the order in which handlers start for an event."""
        return self.in_order(self.by_name.values())

    @staticmethod
    def in_order(lanes: Iterable[Lane]) -> list[Lane]:
        """Sort lanes into the order in which their handlers start for an event."""
        return sorted(lanes, key=lambda lane: (lane.definition.priority, lane.name))

    def mark_stale(self, lanes: Iterable[Lane]) -> None:
        """Make lanes read their assignments again."""
        for lane in lanes:
            lane.is_stale = True
            self.agenda.add(lane)

    def refresh(self, lane: Lane) -> list[Item]:
        """Apply a lane's assignments. Return the events whose attempts must be stopped."""
        lane.is_stale = False
        lane.yield_reason = self._reason_to_yield(lane)
        lane.is_dropped |= lane.yield_reason is not None and lane.is_on_demand
        connection, group = self._port.connection, lane.placement.group
        lane.holdings = holdings.load(connection, group, self._session.member)
        lane.status_due_ms = 0
        enabled_at = pauses.enabled_at(connection, lane.name)
        if lane.enabled_at not in (None, enabled_at):
            unblocking.retry_now(lane.work)
        lane.enabled_at = enabled_at
        owned = [*lane.holdings.assignments]
        if owned and is_paused(connection):
            owned = [each._replace(paused=True) for each in owned]
        lane.may_have_rivals = True
        if lane.problem != self.problems.get(lane.name) and not lane.is_on_demand:
            self.problems.pop(lane.name, None)
            self.problems |= {lane.name: lane.problem} if lane.problem else {}
            self._on_change()
        floor = min((each.floor for each in owned), default=0)
        if owned:
            lane.work.inherited = inheritance.inherited(connection, group, floor)
        if owned and not lane.is_on_demand:
            unblocking.resume_suspects(lane.work, worker_losses.suspects(connection, group, floor))
            former = former_patterns.load(connection, group, floor)
            if former != lane.work.selection.former:
                lane.work.selection.former = former
                self._reader.add(lane.work)
        if owned and lane.definition.keys is None:
            unblocking.give_up(lane.work, given_up.revisions(connection, group))
        if feed := self._reader.key_feeds.get(lane.work):
            feed.refresh()
        return lane.work.assign(
            lane.owned(owned), partial(group_reads.completions, connection, group)
        )

    def recheck_yielding(self) -> None:
        lanes = self.by_name.values()
        self.mark_stale(lane for lane in lanes if lane.yield_reason != self._reason_to_yield(lane))

    def _reason_to_yield(self, lane: Lane) -> str | None:
        port, group, slow = self._port, lane.placement.group, self._port.slow_nodes()
        if lane.definition.scope is Scope.LEADER:
            return None
        if port.node in slow and has_member_outside(port, group, slow):
            return SLOW_NODE
        if lane.membership is Membership.OUT and self._awaits_earlier_run(lane):
            return RESTARTED
        return None

    def _awaits_earlier_run(self, lane: Lane) -> bool:
        """Return whether other nodes should inherit from a member that has crashed on this one.

        In a crash loop, its partitions would otherwise pass from one dead member to the next.
        """
        if self.has_siblings or lane.is_on_demand:
            return False
        session = self._session
        connection, group = self._port.connection, lane.placement.group
        members = group_reads.members_of(connection, group)
        others = members_to_evict(members, session.member, session.predecessor)
        local = {member for member, is_local in others.items() if is_local}
        if not local:
            return False
        heirs = others.keys() - local - holdings.failed_members(connection, group)
        # A join that changes the group's definition must not wait.
        return bool(heirs) and session.is_defined(lane.definition)

    def lose(self, groups: Sequence[str]) -> list[Item]:
        """Handle lost membership in `groups`. Return the events whose attempts must be stopped."""
        stopped: list[Item] = []
        lost = set(groups)
        for lane in self.by_name.values():
            if lane.placement.group not in lost:
                continue
            self._changed(lane)
            stopped += lane.work.lose_all()
            lane.refusal = None
            lane.is_dropped |= lane.is_on_demand  # another node may have taken its place
            if lane.membership in (Membership.MEMBER, Membership.DRAINING):
                lane.membership = Membership.OUT
        return stopped

    def reconcile(
        self, lane: Lane, nursery: trio.Nursery, stop: Callable[[Iterable[Item]], None]
    ) -> int | None:
        """Start a lane's join or leave in its own task if it is due. Return when to call again."""
        if not self.may_join:
            return None
        for definition in self._to_redefine:
            nursery.start_soon(self._define, definition)
        self._to_redefine.clear()
        match lane.membership:
            case Membership.OUT:
                if lane.is_wanted and lane.refusal is None and not self.is_retired:
                    lane.membership = Membership.JOINING
                    nursery.start_soon(self._join, lane)
                elif lane.must_check_group and not self.is_retired:
                    lane.membership = Membership.JOINING
                    nursery.start_soon(self._ensure_group, lane)
            case Membership.MEMBER:
                if not lane.is_wanted:
                    lane.drain(self._port.monotonic_ms())
                    self._changed(lane)
                elif lane.may_have_rivals or lane.rivals_since_ms is not None:
                    lane.may_have_rivals = False
                    return self._evict_rivals(lane, self._port.monotonic_ms(), nursery)
            case Membership.DRAINING:
                return self._drain(lane, self._port.monotonic_ms(), nursery, stop)
            case _:
                pass  # waiting for the response
        return None

    def _changed(self, lane: Lane) -> None:
        if self.by_name.get(lane.name) is lane:
            self.mark_stale([lane])
        self._on_change()

    def drop(self, lane: Lane) -> None:
        """Make a lane finish its attempts, checkpoint them and leave its group."""
        lane.is_dropped = True
        lane.work.unfollow()  # it must read nothing until its next visit
        self.mark_stale([lane])

    def close(self, lane: Lane) -> None:
        """Remove a lane that is gone."""
        self.resident.pop(lane.name, None)
        self.problems.pop(lane.name, None)
        del self.by_name[lane.name]
        self.agenda.remove(lane)
        self._reader.remove(lane.name)

    def open(self, placement: Placement, *, is_on_demand: bool = False) -> Lane:
        """Add a lane, which joins its group at its first visit."""
        if warning := load_warning(placement.definition.filter):
            self._port.log.warning(
                "invalid filter", handler=placement.definition.name, reason=warning
            )
        if warning := view_warning(placement.definition):
            self._port.log.warning(warning, handler=placement.definition.name)
        sharers = len(self.by_name) + 1 if is_on_demand else len(self.handlers)
        share = self._limits.buffered_bytes_max // max(1, sharers)
        work = HandlerWork(
            placement.definition, self._limits, share, self._decide_filter, self._port
        )
        work.transactions.on_conflict = partial(self._history.record_conflict, work.definition.name)
        work.outcomes.key_changes.find_redrive = lambda revision: of_redrive(
            self._port.connection, placement.group, revision
        )
        work.outcomes.retry_times.recorded_age_ms = partial(
            self._port.failing_for_ms, placement.group
        )
        if placement.definition.hands_over_keys:
            port, member = self._port, self._session.member
            work.scheduler.stored_debt_ms = lambda key: key_rates.debt_ms(
                port.connection, placement.group, member, key, port.elapsed_ms()
            )
        work.metrics = self._history.metrics_of(placement.definition.name)
        lane = Lane(placement, work, HandlerProgress(work, self._limits, self._port.monotonic_ms()))
        self.by_name[lane.name] = lane
        lane.is_on_demand = is_on_demand
        if not is_on_demand:
            self.resident[lane.name] = lane
        self._reader.add(work)
        self.agenda.add(lane)
        return lane

    def _update(self, lane: Lane, placement: Placement) -> None:
        """Apply a change to the active policy or to the handler's placement on this node."""
        before = lane.definition
        if placement == lane.placement:
            return
        if placement.standby not in (None, lane.placement.standby):
            self._port.log.warning("handler waits", handler=lane.name, reason=placement.standby)
        lane.placement = placement
        lane.work.unfollow()  # it must read nothing until its next visit
        lane.refusal = None
        self.mark_stale([lane])
        if placement.definition != before:
            lane.work.update(placement.definition)
            self._reader.add(lane.work)
            is_member = lane.membership is Membership.MEMBER
            if is_member and placement.definition.pattern != before.pattern:
                self._to_redefine.append(placement.definition)

    async def _define(self, definition: HandlerDefinition) -> None:
        """Update the group's pattern. If this fails, the next member that joins updates it."""
        try:
            await self._session.define(definition)
        except Unavailable:
            pass

    async def _ensure_group(self, lane: Lane) -> None:
        """Create the group of a handler that this node does not run. Otherwise it would start
        when some node first runs it, and skip the events until then."""
        try:
            if load_group(self._port.connection, lane.placement.group) is None:
                await self._session.define(lane.definition)  # a member reports any rejection
            lane.has_checked_group = True
        except Unavailable:
            await trio.sleep(self._limits.rejected_pause_ms / 1000)
        lane.membership = Membership.OUT
        self._changed(lane)

    async def _join(self, lane: Lane) -> None:
        definition = lane.definition
        refusal = await self.handovers.join(lane)
        lane.obstacle = None
        if refusal is None:
            lane.membership = Membership.MEMBER
            lane.rivals_since_ms = None
            if lane.definition.pattern != definition.pattern:  # it changed during the join
                self._to_redefine.append(lane.definition)
        elif refusal.code == "deploy_waiting":
            lane.obstacle = refusal.detail
            # The obstacle may be this node's old service, which stops only when the reload sees
            # that this lane is settled.
            self._changed(lane)
            await trio.sleep(self._limits.assignments_poll_ms / 1000)
            lane.membership = Membership.OUT
        elif refusal.code in _OUTDATED_CODES:
            await trio.sleep(self._limits.rejected_pause_ms / 1000)
            lane.membership = Membership.OUT
        else:
            lane.membership = Membership.OUT
            lane.refusal = f"{refusal.code}: {refusal.detail}"
            if refusal != REPLACED:
                self._port.log.error(
                    "handler does not run on this node", handler=lane.name, reason=refusal.detail
                )
        self._changed(lane)

    def may_leave(self, lane: Lane) -> bool:
        """Return whether a draining lane can request to leave without losing an outcome.

        A slow node learns late that its last checkpoint has committed, so it lets the cluster check
        that. It tries once for each checkpoint.
        """
        if lane.is_flushed:
            return True
        if not lane.yield_reason or (sent := lane.last_checkpoint()) is None:
            return False
        if (witness := _witness_of(sent)) is None:
            return not (sent.items or sent.record_counts)  # it only advances floors
        return witness is not lane.left_after

    async def _leave(self, lane: Lane) -> None:
        if await self._session.leave(lane.placement.group, after=lane.left_after):
            lane.membership = Membership.OUT
            lane.work.lose_all()
        else:
            lane.membership = Membership.DRAINING
        self._changed(lane)

    def _drain(
        self,
        lane: Lane,
        now_ms: int,
        nursery: trio.Nursery,
        stop: Callable[[Iterable[Item]], None],
    ) -> int | None:
        """Leave the group once everything is checkpointed. Return when to call again."""
        if lane.is_wanted and not self.is_retired:
            lane.membership = Membership.MEMBER
            self._changed(lane)
        elif self.may_leave(lane):
            sent = None if lane.is_flushed else lane.last_checkpoint()
            lane.left_after = None if sent is None else _witness_of(sent)
            lane.membership = Membership.LEAVING
            nursery.start_soon(self._leave, lane)
        elif lane.definition.scope is Scope.LEADER and not lane.is_dropped:
            # The new leader waits no longer than this.
            until_ms = lane.draining_since_ms + self._limits.leader_drain_ms
            if now_ms < until_ms:
                return until_ms
            stop(lane.running())
        return None

    def _evict_rivals(self, lane: Lane, now_ms: int, nursery: trio.Nursery) -> int | None:
        """Evict other members from a leader-scoped group if they do not leave in time.

        Only the leader's node may run such a handler. The fencing token rejects any later
        checkpoint from an evicted member.
        """
        if not self._is_leader or self.is_retired or lane.definition.scope is not Scope.LEADER:
            return None
        session = self._session
        members = group_reads.members_of(self._port.connection, lane.placement.group)
        rivals = members_to_evict(members, session.member, session.predecessor)
        if not rivals:
            lane.rivals_since_ms = None
            return None
        if lane.rivals_since_ms is None:
            lane.rivals_since_ms = now_ms
        timeout_ms = self._limits.leader_drain_ms + self._limits.lease_margin_ms
        due_ms = lane.rivals_since_ms + timeout_ms
        if any(rivals.values()) or now_ms >= due_ms:
            for rival, immediately in rivals.items():
                if immediately or now_ms >= due_ms:
                    self._port.log.warning(
                        "member evicted from a leader-scoped handler",
                        handler=lane.name,
                        member=rival,
                    )
                    nursery.start_soon(session.remove_member, lane.placement.group, rival)
            lane.rivals_since_ms = None
            return None
        return due_ms
