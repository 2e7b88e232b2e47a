"""Open a lane for a stored webhook when its group has work, and close it when it is idle.

A cluster may store thousands of webhooks. The consumer group of an idle one *sleeps*: it has no
members, and no node keeps a *lane* (a handler's state in memory) for it. A matching event wakes it.

The hook service passes changed groups to `note_changes`, and calls `update` in each round of its
loop. `update` queues the groups that this node should join, and opens their lanes a few at a time.
`close_if_idle` drops a lane whose group has had no activity between two checks.

A woken group is joined only by its *home* node, which a hash of its name chooses among the
connected nodes that are not slow. The other nodes check the awake groups in a periodic *sweep*.
They join a group if it is busy, or if its home node does not join. A slow node leaves a group once
the new home node has joined it.

These choices affect only speed: the group's fencing tokens keep any number of members correct, and
the cluster decides whether a group may sleep (`pubsub.consumer_groups.sleeping`). This module only
reads local state.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from hooks.attempts.history import History
from hooks.configuration.definition import HandlerDefinition, group_name, handler_of
from hooks.execution.membership.agenda import pop_first
from hooks.execution.membership.lane import Lane
from hooks.execution.membership.lanes import Lanes, has_member_outside
from hooks.execution.membership.roster import ActiveConfig, NodeInfo, Placement, placement_of
from hooks.execution.scheduling.breaker import Breaker, BreakerState
from hooks.limits import HookLimits
from hooks.ports import ClusterPort
from hooks.replicated import registrations
from hooks.webhooks import state as webhook_state
from hooks.webhooks.state import StoredWebhook
from hooks.webhooks.stored_handlers import StoredWebhookHandlers
from pubsub import group_reads
from pubsub.consumer_groups import sleeping
from pubsub.consumer_groups.sleeping import SleepStatus
from pubsub.history import is_paused
from tremula.groups.assignment import rendezvous

EXAMINED_MAX: Final = 256  # groups in one turn: about 5 ms
JOINS_MAX: Final = 64  # in flight; opening their lanes takes about 15 ms
BURST_CHECKPOINT_FACTOR: Final = 15
"""While many groups wait for a member, their first checkpoints are this much later, so that
deliveries get CPU time first."""
SHARED_AFTER_EVENTS: Final = 32  # sharing a group costs about as much as this many deliveries
SWEEPS_PER_IDLE_TIME: Final = 5
HOST_STARTED_FROM_WEBHOOKS: Final = 5_000
"""With so many webhooks, the handler host starts before the first event needs it. Its memory is
then at most 7 kB per webhook, and a large fan-out does not wait for it."""
HOST_STARTED_FROM_SHARING: Final = 500
"""It also starts once so many webhooks repeat the pattern of another, and thus wake together."""


@dataclass(slots=True)
class _Opened:
    """The group and webhook that a lane was opened for, and its last activity."""

    group_id: int
    webhook: StoredWebhook
    activity: tuple[int, int] | None = None  # (newest revision, completed events) at the last check
    check_ms: int = 0


@dataclass(eq=False, repr=False)
class OnDemandLanes:
    """Decides which of the webhooks whose groups may sleep have a lane on this node."""

    _port: ClusterPort
    _lanes: Lanes
    _webhooks: StoredWebhookHandlers
    _history: History
    _limits: HookLimits
    _predecessor: str | None  # the member whose groups this service takes over

    def __post_init__(self) -> None:
        self._changed: dict[str, None] = {}  # groups to examine
        self._wanted: dict[str, None] = {}  # groups to join, as long as they have no members
        self._shared: dict[str, None] = {}  # groups to join even if they have members
        self._opened: dict[str, _Opened] = {}  # by handler
        # By group id and URL: the open breakers of lanes that had to leave, for the next lane.
        self._breakers: dict[tuple[int, str], Breaker] = {}
        self._joining: list[Lane] = []
        self._absent: set[str] = set()  # nodes that have not joined their groups
        # For each awake group without a lane here: its count of completed events when it was first
        # seen, and for how many sweeps in a row it has had no member.
        self._watched: dict[str, tuple[int, int]] = {}
        self._membership_counts: dict[str, int] = {}  # by member, at the last sweep
        self._sweep_ms: int | None = None
        self._is_burst = False  # many groups woke together, and not all have a lane yet

    @property
    def is_settled(self) -> bool:
        """Whether every group that is known to need this node has a lane."""
        return not (self._changed or self._wanted or self._shared)

    def note_changes(self, changed: Iterable[str] | None) -> None:
        """Note groups that have changed and have no lane. None means that any may have."""
        if not self._webhooks.is_enabled:
            return
        connection = self._port.connection
        if changed is None:
            changed = [each.name for each in sleeping.runnable(connection)]
            if self._predecessor is not None:
                self._shared |= dict.fromkeys(
                    group_reads.memberships(connection, self._predecessor)
                )
                self._predecessor = None
        self._changed |= dict.fromkeys(changed)

    def update(self, now_ms: int) -> int | None:
        """Open a slice of the lanes that are needed. Return when to call again at the latest."""
        if self.is_settled and (self._sweep_ms is None or now_ms < self._sweep_ms):
            return self._sweep_ms
        if self._lanes.is_retired or is_paused(self._port.connection):
            for queue in (self._changed, self._wanted, self._shared):
                queue.clear()
            self._sweep_ms = None
            return None
        if self._sweep_ms is not None and now_ms >= self._sweep_ms:
            self._sweep_ms = self._next_sweep_ms(now_ms) if self._sweep() else None
            self._breakers = {
                key: each for key, each in self._breakers.items() if each.until_ms > now_ms
            }
        self._examine(now_ms)
        self._is_burst |= len(self._wanted) > JOINS_MAX
        self._joining = [lane for lane in self._joining if not lane.is_settled]
        for queue in (self._wanted, self._shared) if self._may_open else ():
            for group in pop_first(queue, JOINS_MAX - len(self._joining)):
                self._open(group, may_share=queue is self._shared)
        self._is_burst &= not self.is_settled
        can_open = self._may_open and not self.is_settled
        return now_ms if self._changed or can_open else self._sweep_ms

    @property
    def _may_open(self) -> bool:
        """Whether half of the joins have ended. Lanes that open together share a log entry."""
        return len(self._joining) <= JOINS_MAX // 2

    def refresh(self, lane: Lane) -> None:
        """Apply a change or the deletion of a lane's webhook. This must precede its assignments,
        which may be those of a new webhook with the same name."""
        connection, opened = self._port.connection, self._opened[lane.name]
        status = sleeping.status(connection, lane.placement.group)
        webhook = webhook_state.find(connection, lane.name)
        if status is None or webhook is None or status.id != opened.group_id:
            lane.is_dropped = True
        elif webhook != opened.webhook:
            opened.webhook = webhook
            self._lanes.place(lane, self._placement(webhook))

    def close_if_idle(self, lane: Lane, now_ms: int) -> int | None:
        """Start closing a lane that has read everything, if its group has been idle for long
        enough. Return when to call again."""
        opened = self._opened[lane.name]
        if lane.is_dropped or lane.work.has_events:
            opened.activity = None
            return None
        if now_ms < opened.check_ms:
            return opened.check_ms
        connection, activity = self._port.connection, (0, 0)
        if (status := sleeping.status(connection, lane.placement.group)) is not None:
            newest = 0 if status.is_stopped else sleeping.newest_event(connection, status.id)
            activity = newest, status.completed
        if activity == opened.activity and lane.work.handler_hold(now_ms) is None:
            self._lanes.drop(lane)
            return None
        idle_ms = max(self._limits.webhook_idle_ms, _shaping_period_ms(lane.definition))
        opened.activity, opened.check_ms = activity, now_ms + idle_ms
        return opened.check_ms

    def close(self, lane: Lane) -> None:
        """Remove a lane that has left its group, which may have new events by now."""
        self._lanes.close(lane)
        opened, shaping = self._opened.pop(lane.name), lane.work.scheduler.shaping
        breaker = shaping.breaker if shaping else None
        if breaker and breaker.state is BreakerState.OPEN:
            self._breakers[opened.group_id, opened.webhook.definition["url"]] = breaker
        self._history.note_idle(lane.name)
        self._changed[lane.placement.group] = None

    def _examine(self, now_ms: int) -> None:
        """Queue those of the changed groups that need a member and whose home is this node."""
        connection = self._port.connection
        if not (changed := pop_first(self._changed, EXAMINED_MAX)):
            return
        nodes = self._present_nodes()
        for group in changed:
            if (status := sleeping.status(connection, group)) is None:
                name = handler_of(group)
                if name is not None and registrations.find(connection, name) is None:
                    self._history.forget(name)
            elif status.is_awake and not status.is_stopped:
                self._sweep_ms = self._sweep_ms or self._next_sweep_ms(now_ms)
                if not status.has_members and _home(group, nodes) == self._port.node:
                    self._wanted[group] = None

    def _sweep(self) -> bool:
        """Queue the groups that are busy or have no members. Return whether any is awake."""
        awake = sleeping.runnable(self._port.connection)
        before, self._watched = self._watched, {}
        nodes, joining = self._present_nodes(), self._joining_nodes()
        for each in awake:
            if handler_of(each.name) in self._lanes.by_name:
                continue
            completed, unserved = before.get(each.name, (each.completed, 0))
            unserved = 0 if each.has_members else unserved + 1
            self._watched[each.name] = completed, unserved
            if self._should_share(each, each.completed - completed, nodes):
                self._shared[each.name] = None
            elif unserved > 1 and each.name not in self._wanted:
                # The home node has not joined. Try the next node, and one sweep later any node.
                home, own = _home(each.name, nodes), self._port.node
                if home != own and home not in joining:
                    self._absent.add(home)
                    home = _home(each.name, [node for node in nodes if node != home] or [own])
                if home != own and home in joining:  # it is working through a backlog
                    self._watched[each.name] = completed, 0
                elif home == own or unserved > 2:
                    self._wanted[each.name] = None
        return bool(awake)

    def _should_share(self, group: SleepStatus, completed: int, nodes: list[str]) -> bool:
        """Return whether to join a group because it is busy, or because its members are slow."""
        port, slow = self._port, self._port.slow_nodes()
        if port.node in slow:
            return False
        if completed >= SHARED_AFTER_EVENTS:
            return True
        if not (slow and group.has_members) or _home(group.name, nodes) != port.node:
            return False
        return not has_member_outside(port, group.name, slow)

    def _joining_nodes(self) -> set[str]:
        """Return the nodes that are in more groups than at the last call."""
        before = self._membership_counts
        counts = self._membership_counts = group_reads.membership_counts(self._port.connection)
        return {each.rpartition("/")[0] for each in counts if counts[each] > before.get(each, 0)}

    def _next_sweep_ms(self, now_ms: int) -> int:
        return now_ms + 1 + self._limits.webhook_idle_ms // SWEEPS_PER_IDLE_TIME

    def _present_nodes(self) -> list[str]:
        """Return the nodes that are expected to join their groups."""
        port = self._port
        self._absent = {
            n for n in self._absent if not group_reads.has_session(port.connection, f"{n}/")
        }
        others = (name for name, _ in port.members() if port.is_connected(name))
        present = [port.node, *(name for name in others if name not in self._absent)]
        slow = port.slow_nodes()
        return [name for name in present if name not in slow] or present

    def _open(self, group: str, *, may_share: bool) -> None:
        connection, name = self._port.connection, handler_of(group)
        status = sleeping.status(connection, group)
        if name is None or name in self._lanes.by_name or not _needs_member(status, may_share):
            return
        webhook = webhook_state.find(connection, name)
        if status and webhook and (placement := self._placement(webhook)):
            receiver = status.id, webhook.definition["url"]
            if status.has_members and receiver in self._breakers:
                return  # it would take partitions from members that can send
            self._opened[name] = _Opened(status.id, webhook)
            self._joining.append(lane := self._lanes.open(placement, is_on_demand=True))
            lane.is_stale = False  # it has no assignments until it has joined
            if (shaping := lane.work.scheduler.shaping) is not None:
                shaping.breaker = self._breakers.pop(receiver, shaping.breaker)
            if self._is_burst:
                lane.progress.delay_ms *= BURST_CHECKPOINT_FACTOR

    def _placement(self, webhook: StoredWebhook) -> Placement | None:
        """Return a webhook's placement, or None if it cannot run on this node."""
        if (handler := self._webhooks.handler_of(webhook)) is None:
            return None
        registered = registrations.load(self._port.connection, [webhook.id])
        node = NodeInfo(name=self._port.node, labels={}, is_leader=False)
        placed = placement_of(handler, ActiveConfig(registered=registered, publish_topics=()), node)
        return placed if placed.is_member and placed.group == group_name(webhook.id) else None


def expects_large_fan_out(port: ClusterPort) -> bool:
    """Return whether so many webhooks may wake together that their process should start early."""
    count, patterns = sleeping.count(port.connection), sleeping.count_patterns(port.connection)
    return count >= HOST_STARTED_FROM_WEBHOOKS or count - patterns >= HOST_STARTED_FROM_SHARING


def _needs_member(status: SleepStatus | None, may_share: bool) -> bool:
    if status is None or not status.is_awake or status.is_stopped:
        return False
    return may_share or not status.has_members


def _home(group: str, nodes: Iterable[str]) -> str:
    return max(nodes, key=lambda node: rendezvous(group, 0, node))


def _shaping_period_ms(definition: HandlerDefinition) -> int:
    """Return for how long a lane must remember its last starts."""
    rates = (definition.rate_limit, definition.rate_limit_per_key)
    return max([definition.throttle_ms, *(rate.period_ms for rate in rates if rate is not None)])
