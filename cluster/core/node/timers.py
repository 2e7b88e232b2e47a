"""The leader's timers: propose the expiry of keys, sessions and members, and other due work.

The leader proposes a time from the cluster's clocks. Apply decides what is due by then, identically
on every node.

Each `LeaderTimer` has a query for its next due time. One task polls them all, proposes what is due,
and sleeps until the next due time or until new entries may have set an earlier one. The *steady*
clock follows real time, and the *elapsed* clock stands still while there is no leader.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from math import inf
from typing import Final, NamedTuple

import apsw
import trio

from cluster.core.machine import idempotency, kv_table, sessions
from cluster.core.machine.access import state as access_state
from cluster.core.machine.machine import Machine
from cluster.core.node.clocks import Clocks
from cluster.core.node.local_client import LocalClient
from pubsub import retention, retention_rules
from pubsub.consumer_groups import competing, membership, purging, replays
from pubsub.publishing import delayed, message_ids, replies
from tremula.errors import TremulaError
from tremula.limits.events import REPLAY_STEP_EVENTS_MAX, RETENTION_SLICE_BATCHES_MAX
from tremula.requests.features import load_plugins
from tremula.values.rejection import Rejection

POLL_INTERVAL_S: Final = 0.05  # while entries are applied, unless something is due sooner
IDLE_POLL_INTERVAL_S: Final = 0.25  # otherwise; retention and replays have no stored due time
POLL_INTERVAL_MIN_S: Final = 0.01  # batches timers that expire close together
PAUSE_MIN_S: Final = 0.001  # between two rounds of overdue work
RETENTION_PAUSE_FACTOR: Final = 100  # checks that delete nothing use at most 1% of the time
SLICE: Final = 500  # keys or events: about 3 ms on each node


class LeaderTimer(NamedTuple):
    """An operation to propose at a time that is stored in the state."""

    operation: str
    next_ms: Callable[[apsw.Connection], int | None]
    is_steady: bool  # the steady clock, or else the elapsed clock, which stops without a leader
    slice: tuple[int, ...] = ()  # how much one operation processes
    plan: Callable[[apsw.Connection, int], Sequence[object]] | None = None
    """Computes the operation's argument on the leader, from the wall clock."""
    is_clock_stale: Callable[[apsw.Connection, int, int], bool] | None = None
    """Given the logged and the current elapsed clock, whether to propose it only to log that."""


class Poller(ABC):
    """Finds work that has no due time in the state. The leader polls it before its timers."""

    operation: str

    @abstractmethod
    def poll(self, machine: Machine, now: float, steady_ms: int) -> list[object]:
        """Return the arguments with which to propose the operation, or none if it is not due.

        `now` is in seconds on trio's clock.
        """

    @property
    def is_busy(self) -> bool:
        """Whether to poll again soon, even if the cluster is idle."""
        return False

    def reset(self) -> None:  # noqa: B027 - optional
        """Note that this node is not the leader."""


TIMERS: Final = (
    LeaderTimer("kv.expire", kv_table.next_expiry, True, (SLICE,)),
    LeaderTimer("delayed.publish", delayed.next_due, True, (SLICE,)),
    LeaderTimer("reply.expire", replies.next_due, True),
    LeaderTimer("access.expire", access_state.next_due, True),
    LeaderTimer("idempotency.expire", idempotency.next_expiry, True),
    LeaderTimer("session.expire", sessions.next_expiry, False),
    LeaderTimer("message.forget", message_ids.next_due, False),
    LeaderTimer("group.expire", membership.next_deadline, False),
    LeaderTimer("group.rebalance", membership.next_rebalance, False),
    LeaderTimer("group.purge", purging.next_due, False),
    LeaderTimer("lease.expire", competing.next_due, False),
)


def all_timers() -> list[LeaderTimer]:
    """Return the timers of the core and of the features."""
    return [*TIMERS, *(timer for plugin in load_plugins("node_plugin") for timer in plugin.timers)]


class LeaderTimers:
    """Proposes everything that is due, a bounded slice of each kind in turn.

    The pause between two rounds is as long as the last round, which leaves half of the time for
    other work. On a follower the task sleeps.
    """

    def __init__(
        self,
        machine: Callable[[], Machine],
        clocks: Clocks,
        client: LocalClient,
        report_lost: Callable[[list[str]], None] = lambda groups: None,
    ) -> None:
        """`report_lost` is called with the groups that lost unread events to the log's size cap."""
        self._machine = machine
        self._clocks = clocks
        self._client = client
        self._report_lost = report_lost
        self._lost: list[str] = []
        self.pollers: list[Poller] = []
        self._timers = all_timers()
        self._retention_due = 0.0  # on trio's clock
        self._due_times: list[tuple[LeaderTimer, int]] = []
        self._due_times_index: int | None = None  # the applied index at which they were read
        self._pause = trio.CancelScope()
        self._poll_at: float | None = None  # the next poll if an idle pause is cut short
        self._leader_work = 0  # the last seen count of tasks that are due at once, such as replays
        self._is_waiting = True  # false while it leaves time for other work

    def applied(self) -> None:
        """Shorten the pause, because new entries may have set timers. Hot path."""
        if self._is_waiting and self._has_new_work():
            self._pause.cancel()
        if self._poll_at is not None and self._clocks.stamps() is not None:
            # Not immediately, which would delay the hooks of those entries.
            poll_at = max(self._poll_at, trio.current_time() + POLL_INTERVAL_MIN_S)
            self._pause.deadline, self._poll_at = min(self._pause.deadline, poll_at), None

    def _has_new_work(self) -> bool:
        return self._machine().wakeups.leader_work != self._leader_work

    async def run(self) -> None:
        """Propose due operations until cancelled."""
        pause_s = POLL_INTERVAL_S
        while True:
            self._poll_at = trio.current_time() + POLL_INTERVAL_S
            with trio.move_on_after(pause_s) as self._pause:
                await trio.sleep_forever()
            index = self._machine().applied_index
            self._leader_work = self._machine().wakeups.leader_work
            if (offset_ms := self._clocks.new_offset()) is not None:
                await self._propose("clock.correct", [offset_ms])
            began = trio.current_time()
            proposed = [await self._poll(poller) for poller in self.pollers]
            has_more = await self._propose_due() or any(proposed)
            took_s = trio.current_time() - began
            self._is_waiting = not (has_more or self._has_new_work())
            if self._is_waiting:
                pause_s = self._time_to_next_poll(index)
            else:
                pause_s = max(took_s, PAUSE_MIN_S)

    async def _poll(self, poller: Poller) -> bool:
        """Propose a poller's operation if it is due, and return whether it was applied."""
        stamps = self._clocks.stamps()
        if stamps is None:
            poller.reset()
            return False
        arguments = poller.poll(self._machine(), trio.current_time(), stamps[0])
        return bool(arguments) and await self._propose(poller.operation, arguments)

    async def _propose_due(self) -> bool:
        """Propose a slice of each kind that is due, and return whether some of it is left.

        Work that becomes due in the meantime waits for the next round.
        """
        stamps = self._clocks.stamps()
        if stamps is None:
            return False
        revision = self._machine().revision
        due = self._due(*stamps, revision)
        if not due:
            return False
        is_done = [await self._propose(name, arguments) for name, arguments in due]
        self._report_lost_events()
        return all(is_done) and bool(self._due(*stamps, revision))

    def _due(
        self, steady_ms: int, elapsed_ms: int, revision: int
    ) -> list[tuple[str, list[object]]]:
        """Return the operations to propose now, with their arguments: timers, replays,
        retention."""
        connection = self._machine().connection
        due: list[tuple[str, list[object]]] = []
        for each, next_ms in self._read_due_times():
            now_ms = steady_ms if each.is_steady else elapsed_ms
            if next_ms > now_ms:
                continue
            if each.plan is None:
                due.append((each.operation, [now_ms, *each.slice]))
            elif planned := each.plan(connection, self._machine().to_wall_ms(now_ms)):
                due.append((each.operation, [planned]))
        logged_ms = self._machine().elapsed_ms
        for each in self._timers:
            is_stale = each.is_clock_stale
            if not due and is_stale and is_stale(connection, logged_ms, elapsed_ms):
                due.append((each.operation, [elapsed_ms, 1]))  # any entry records the clock
        for replay_id in replays.due(connection, elapsed_ms):
            due.append(("replay.step", [replay_id, REPLAY_STEP_EVENTS_MAX]))
        if (began := trio.current_time()) >= self._retention_due:
            if retention.is_due(connection, steady_ms, revision):
                due.append(("retention.trim", [RETENTION_SLICE_BATCHES_MAX]))
            else:  # with thousands of groups, finding the one that holds it back takes a while
                took_s = trio.current_time() - began
                self._retention_due = began + min(took_s * RETENTION_PAUSE_FACTOR, 1.0)
        return due

    def _read_due_times(self) -> list[tuple[LeaderTimer, int]]:
        """Return the timers that are set, and when each is due."""
        machine = self._machine()
        if machine.applied_index != self._due_times_index:
            self._due_times_index = machine.applied_index
            times = ((each, each.next_ms(machine.connection)) for each in self._timers)
            self._due_times = [(each, next_ms) for each, next_ms in times if next_ms is not None]
        return self._due_times

    def _time_to_next_poll(self, polled_index: int) -> float:
        """Return the pause after a poll that began at the applied index `polled_index`."""
        stamps = self._clocks.stamps()
        if stamps is None:
            return inf
        is_busy = any(poller.is_busy for poller in self.pollers)
        is_idle = self._machine().applied_index == polled_index and not is_busy
        steady_ms, elapsed_ms = stamps
        pauses_s = [
            max((next_ms - steady_ms) / 1000, POLL_INTERVAL_MIN_S)
            if each.is_steady
            else max((next_ms - elapsed_ms) / 1000, POLL_INTERVAL_S)
            for each, next_ms in self._read_due_times()
        ]
        return min([IDLE_POLL_INTERVAL_S if is_idle else POLL_INTERVAL_S, *pauses_s])

    def _report_lost_events(self) -> None:
        known = self._lost
        self._lost = retention_rules.reported_lagging_groups(self._machine().connection)
        if lost := [group for group in self._lost if group not in known]:
            self._report_lost(lost)

    async def _propose(self, name: str, arguments: Sequence[object]) -> bool:
        """Propose an operation and wait for it, so that the next poll sees its effect.

        Return False if the cluster could not apply it now.
        """
        result = await self._client.propose(name, arguments)
        if isinstance(result, TremulaError):
            return False
        if isinstance(result, Rejection):
            raise AssertionError(f"{name} was refused: {result}")
        return True
