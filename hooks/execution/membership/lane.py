"""A lane: one handler on one node, with its work, checkpoint progress and group membership.

    state      the member                               next state
    OUT        is not in the group                      JOINING
    JOINING    has requested to join, starts nothing    MEMBER, OUT (rejected)
    MEMBER     works on its assigned partitions         DRAINING, OUT (session expired)
    DRAINING   starts nothing, checkpoints what ran     LEAVING, MEMBER, OUT (session expired)
    LEAVING    has requested to leave                   OUT, DRAINING (its checkpoint is missing)

This module does no I/O.
"""

from collections.abc import Iterable
from enum import Enum
from typing import Final

from hooks.configuration.definition import HandlerDefinition
from hooks.execution.events.partition import Item
from hooks.execution.membership.availability import Availability
from hooks.execution.membership.roster import Placement
from hooks.execution.work.handler_work import HandlerWork
from hooks.execution.work.progress import Checkpoint, HandlerProgress
from hooks.replicated.holdings import Holdings
from hooks.replicated.long_waits import Wait
from pubsub.group_reads import Assignment

SLOW_NODE: Final = "this node applies writes much later than its peers, and leaves hooks to them"
RESTARTED: Final = "this node joins when the session from before its restart has expired"


class Membership(Enum):
    """The state of a lane's membership in its consumer group."""

    OUT = "out"
    JOINING = "joining"
    MEMBER = "member"
    DRAINING = "draining"
    LEAVING = "leaving"


class Lane:
    """One handler on one node.

    `placement` says whether it should run here, `work` holds its in-flight events, and `progress`
    builds its checkpoints.
    """

    def __init__(self, placement: Placement, work: HandlerWork, progress: HandlerProgress) -> None:
        self.placement = placement
        self.work = work
        self.progress = progress
        self.membership = Membership.OUT
        self.has_checked_group = False  # see `Placement.needs_group`
        self.refusal: str | None = None  # why it could not join
        self.obstacle: str | None = None  # what a deploy waits for before the lane can join
        self.is_over_quota = False  # its last checkpoint exceeded the quota of its worker
        self.enabled_at: int | None = None  # see `pauses`
        self.long_waits: list[Wait] = []  # as of the last check (`wait_reports`)
        self.is_dropped = False  # being removed; another lane may replace it
        self.yield_reason: str | None = None  # why it leaves the group to other nodes
        self.is_flushed = False  # while draining: everything is checkpointed
        self.left_after: Item | None = None  # the condition of its last request to leave
        self.is_on_demand = False  # it exists only while its group has work (see `on_demand`)
        self.is_stale = True  # its assignments must be read again
        # See `handovers`:
        self.holdings = Holdings()
        self.availability = Availability()
        self.is_declaring = False
        self.status_due_ms = 0
        self.recall_ms = 0
        # A handler with the scope `leader` must have one member. Any others are its *rivals*.
        self.may_have_rivals = False
        self.draining_since_ms = 0
        self.rivals_since_ms: int | None = None  # leader scope: when other members were first seen

    @property
    def definition(self) -> HandlerDefinition:
        return self.placement.definition

    @property
    def name(self) -> str:
        return self.placement.definition.name

    @property
    def is_eligible(self) -> bool:
        """Whether this node may run the handler."""
        return self.placement.is_member and not self.is_dropped

    @property
    def is_wanted(self) -> bool:
        """Whether this node should be a member of the group."""
        return self.is_eligible and not self.yield_reason

    @property
    def must_check_group(self) -> bool:
        """Whether this node, which stays out of the group, has yet to ensure that it exists."""
        is_outside = not (self.placement.is_member or self.is_dropped)
        return is_outside and self.placement.needs_group and not self.has_checked_group

    @property
    def is_joining(self) -> bool:
        return self.membership is Membership.JOINING

    @property
    def is_draining(self) -> bool:
        return self.membership is Membership.DRAINING

    @property
    def is_troubled(self) -> bool:
        """Whether its status may change without any event."""
        return bool(self.holdings.status) or self.availability.stalled_since_ms is not None

    @property
    def is_gone(self) -> bool:
        """Whether the lane was dropped and has left its group."""
        return self.is_dropped and self.membership is Membership.OUT

    @property
    def is_settled(self) -> bool:
        """Whether the lane has joined its group, need not join it, or cannot join it now."""
        if self.must_check_group:
            return False
        if not self.is_wanted or self.refusal or self.obstacle:
            return True
        return self.membership is Membership.MEMBER

    @property
    def problem(self) -> str | None:
        """The reason why the handler does not run on this node, if any."""
        return self.placement.problem or self.refusal

    @property
    def delay(self) -> str | None:
        """Why the handler waits for a deploy to progress or its node to recover, if it does."""
        if self.is_eligible and self.yield_reason == SLOW_NODE:  # a restart must not fail `doctor`
            return SLOW_NODE
        return self.obstacle if self.is_wanted else self.placement.standby

    def running(self) -> list[Item]:
        """Return the events that have a running attempt."""
        return [
            item
            for partition in self.work.partitions.values()
            for item in partition.open.values()
            if item.is_running
        ]

    def owned(self, assignments: Iterable[Assignment]) -> list[Assignment]:
        """Return the assignments that the lane holds, marked as paused if it is on its way out."""
        if self.membership is Membership.MEMBER and self.is_wanted:
            return list(assignments)
        if self.membership in (Membership.MEMBER, Membership.DRAINING, Membership.LEAVING):
            return [assignment._replace(paused=True) for assignment in assignments]
        return []

    def last_checkpoint(self) -> Checkpoint | None:
        """Return the pending checkpoint of a draining lane, if it has all that is left to store."""
        sent, work = self.progress.in_flight, self.work
        if sent is None or work.running or not all(item.included for item in work.finished):
            return None
        records = sum(len(each.attempt_records) for each in work.partitions.values())
        return sent if records == sum(count for _, count in sent.record_counts) else None

    def drain(self, now_ms: int) -> None:
        """Stop starting new attempts."""
        self.membership = Membership.DRAINING
        self.is_flushed = False
        self.draining_since_ms = now_ms
