"""Join the handlers' consumer groups, renew the membership, and detect its loss.

A node's hook service is one *member*, which joins a consumer group for each of its handlers. All of
these memberships share one session in the cluster. `run` renews the session with keepalives, and
each renewal extends the *lease*, the time during which this member may run handlers.

The node measures its lease on its own clock, from when it sent a keepalive. The cluster measures
from when it applied that keepalive, so the lease expires on the node first. A member that cannot
renew therefore stops its attempts before a successor starts. A paused process cannot notice in
time, but the fencing token rejects its checkpoints.

While the quorum's disks are too slow to renew a lease in time, the member asks for a longer one.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Any, Final

import trio

from hooks.configuration.definition import HandlerDefinition
from hooks.execution.events.partition import Item
from hooks.limits import HookLimits
from hooks.ports import ClusterPort, Unavailable
from hooks.replicated import transitions
from pubsub import group_reads
from pubsub.consumer_groups.membership import EXTENDED_TTLS, session_deadline
from pubsub.group_state.group_tables import Group, load_group
from tremula.groups.lease import MemberLease
from tremula.values.rejection import Rejection

RESIDENT_JOINS_MAX: Final = 32  # joins in flight at once; applying each takes 0.5 ms
SubmitJoin = Callable[[Sequence[Any]], Awaitable[object]]


@dataclass(eq=False, repr=False)
class MemberSession:
    """The session of one member in the groups of its handlers."""

    _port: ClusterPort
    member: str
    _limits: HookLimits
    _: KW_ONLY
    predecessor: str | None  # the member that this one replaces
    on_lease_end: Callable[[], None]  # must stop the running attempts, which may resume later
    on_session_end: Callable[[Sequence[str]], None]  # gets the groups whose partitions were lost
    on_change: Callable[[], None]  # the assignments or the lease should be rechecked

    def __post_init__(self) -> None:
        self._groups: dict[str, None] = {}
        self._leaving: set[str] = set()  # it may have left these, and renews them until it knows
        self._memberships = 0  # counts joins, to recognize a stale keepalive rejection
        self._joins_in_flight = 0
        self._extended_to_ms = 0  # the session's deadline on which the lease relies
        self._has_sent_join = False  # whether a join was ever sent
        self._lease = MemberLease(self._limits.member_ttl_ms - self._limits.lease_margin_ms)
        self._renewed = trio.Event()
        self._joins = trio.Semaphore(RESIDENT_JOINS_MAX)
        self._scope = trio.CancelScope()

    @property
    def valid_until_ms(self) -> int:
        """When the lease ends, by `lease_clock_ms`."""
        return int(self._lease.until)

    def is_valid(self) -> bool:
        """Return whether the lease is valid, so that this member may start attempts."""
        return lease_clock_ms() < self._lease.until

    async def run(self) -> None:
        """Keep the memberships alive until cancelled."""
        async with trio.open_nursery() as nursery:
            self._scope = nursery.cancel_scope
            nursery.start_soon(self._watch_lease)
            sent_at = trio.current_time()
            while True:
                await trio.sleep_until(sent_at + self._limits.keepalive_ms / 1000)
                sent_at = trio.current_time()
                is_long = self._port.needs_long_leases()
                if is_long and (self._groups or self._joins_in_flight):
                    # The session could expire before a join or this keepalive has its response.
                    nursery.start_soon(self._keep_alive, is_long)
                elif self._groups:
                    await self._keep_alive(is_long)

    async def join(
        self,
        definition: HandlerDefinition,
        *,
        defines: bool = True,
        submit: SubmitJoin | None = None,
    ) -> Rejection | None:
        """Join a handler's group. Retry until the cluster accepts or refuses.

        With `defines`, first create or update the group if necessary. The refusal `deploy_waiting`
        means that a deploy has changed the handler, and its group cannot be converted yet.
        `submit` sends another operation with the arguments of `group.join`.
        """
        submit = submit or partial(self._port.submit, "group.join")
        self._joins_in_flight += 1
        try:
            async with self._joins if defines else nullcontext():
                return await self._join(definition, defines, submit)
        finally:
            self._joins_in_flight -= 1

    async def _join(
        self, definition: HandlerDefinition, defines: bool, submit: SubmitJoin
    ) -> Rejection | None:
        group = definition.group_of(self._port.node)
        while True:
            try:
                is_new = defines and not self.is_defined(definition)
                result: object = None
                if is_new:
                    result = self._find_obstacle(definition) or await self.define(definition)
                if not isinstance(result, Rejection):
                    self._has_sent_join = True
                    sent_ms = lease_clock_ms()
                    result = await submit(self._join_arguments(group))
            except Unavailable:
                await trio.sleep(self._limits.rejected_pause_ms / 1000)
                continue
            if isinstance(result, Rejection):
                return result
            if defines and self.group_in_transition(definition):  # a deploy overtook the join
                await self.remove_member(group, self.member)
                return Rejection("deploy_waiting", "waiting for another deploy")
            if not self._has_session_until(self._extended_to_ms):
                self._lease.end()  # it belongs to an earlier session
                self._extended_to_ms = 0
            self._groups[group] = None
            self._memberships += 1
            self._renew(sent_ms)
            return None

    async def define(self, definition: HandlerDefinition) -> object:
        """Confirm the group's definition, or update it if the pattern has changed."""
        group = definition.group_of(self._port.node)
        known = group_reads.describe(self._port.connection, group)
        pattern = definition.pattern.text
        version = 0 if known is None else int(known["version"])
        if known is not None and known["pattern"] != pattern:
            self._port.log.warning(
                "handler pattern changed",
                handler=definition.name,
                was=known["pattern"],
                now=pattern,
            )
            version += 1
        start = definition.start
        return await self._port.submit(
            "group.define", [group, pattern, definition.partitions, start, version]
        )

    async def leave(self, group: str, *, after: Item | None = None) -> bool:
        """Leave one group, whose partitions are reassigned immediately.

        With `after`, stay and return False if the cluster has not completed that event.
        """
        if after is None:
            self._groups.pop(group, None)  # first, so that a keepalive does not report it as lost
            await self.remove_member(group, self.member)
        else:
            self._leaving.add(group)
            arguments = [self.member, group, after.partition.number, after.revision]
            has_left = await self._submit("group.leave_after", arguments)
            self._leaving.remove(group)
            if has_left is not True and group in self._groups:
                return False
            self._groups.pop(group, None)
        if not self._groups:
            self._lease.end()
        return True

    async def remove_member(self, group: str, member: str) -> None:
        """Remove a member from a group."""
        await self._submit("group.leave", [member, group])

    async def _submit(self, operation: str, arguments: Sequence[object]) -> object:
        """Retry until the cluster responds."""
        while True:
            try:
                return await self._port.submit(operation, arguments)
            except Unavailable:
                await trio.sleep(self._limits.rejected_pause_ms / 1000)

    async def leave_all(self) -> bool:
        """Leave all groups, so that partitions move without waiting for the session to expire.

        Return False if the cluster did not respond.
        """
        self._scope.cancel()
        self._lease.end()
        if not self._has_sent_join:  # the cluster has never heard of this member
            return True
        try:
            await self._port.submit("group.leave", [self.member])
        except Unavailable:
            return False
        return True

    def is_defined(self, definition: HandlerDefinition) -> bool:
        """Return whether the handler's group exists, and needs no change."""
        row = load_group(self._port.connection, definition.group_of(self._port.node))
        has_pattern = row is not None and row.pattern == definition.pattern.text
        return has_pattern and self.group_in_transition(definition) is None

    def group_in_transition(self, definition: HandlerDefinition) -> Group | None:
        """Return the handler's group if it must still be adapted to a deploy, or else None."""
        connection = self._port.connection
        row = load_group(connection, definition.group_of(self._port.node))
        return row if row and transitions.is_due(connection, row, definition.partitions) else None

    def _find_obstacle(self, definition: HandlerDefinition) -> Rejection | None:
        """Return why the group cannot be adapted to a deploy yet. A local read spares a write."""
        row = self.group_in_transition(definition)
        return None if row is None else transitions.find_obstacle(self._port.connection, row)

    def _join_arguments(self, group: str) -> Sequence[Any]:
        arguments = [group, self.member, self._limits.member_ttl_ms]
        if self.predecessor is not None:
            arguments.append(self.predecessor)
        return arguments

    async def _keep_alive(self, is_long: bool) -> None:
        """Renew the lease, or detect that the cluster no longer knows this member."""
        memberships = self._memberships
        sent_ms = lease_clock_ms()
        operation = "group.extend" if is_long else "group.keepalive"
        try:
            result = await self._port.submit(operation, [self.member])
        except Unavailable:
            return
        if not isinstance(result, Rejection):
            if is_long:
                sent_ms += (EXTENDED_TTLS - 1) * self._limits.member_ttl_ms
            if self._has_session_until(result):  # a leave may have ended it since
                self._extended_to_ms = max(self._extended_to_ms, result)
                self._renew(sent_ms)
            # A join after the session expired starts a new session that has only that group.
            current_groups = set(group_reads.memberships(self._port.connection, self.member))
            current_groups |= self._leaving
            if lost := [group for group in self._groups if group not in current_groups]:
                self._port.log.warning("hook membership lost", member=self.member, groups=lost)
                for group in lost:
                    del self._groups[group]
                self.on_session_end(lost)
        elif self._groups.keys() - self._leaving and memberships == self._memberships:
            self._port.log.warning("hook session lost", member=self.member)
            lost = list(self._groups)
            self._groups.clear()
            self._lease.end()
            self.on_session_end(lost)

    def _has_session_until(self, deadline_ms: int) -> bool:
        return (session_deadline(self._port.connection, self.member) or 0) >= deadline_ms

    def _renew(self, sent_ms: int) -> None:
        self._lease.renew(sent_ms)
        self._renewed.set()
        self.on_change()

    async def _watch_lease(self) -> None:
        """Stop the attempts when the lease expires."""
        while True:
            self._renewed = trio.Event()
            if not self.is_valid():
                await self._renewed.wait()
                continue
            remaining_ms = self._lease.until - lease_clock_ms()
            with trio.move_on_after(remaining_ms / 1000):
                await self._renewed.wait()
            if not self.is_valid() and self._groups:
                self._port.log.warning("hook lease ended", member=self.member)
                self.on_lease_end()


def lease_clock_ms() -> int:
    """Read the lease's clock. Unlike the port's, it does not count the time that a test skips."""
    return int(trio.current_time() * 1000)
