"""Serve the fetches of competing groups, without a log entry for a fetch that only waits.

In a *competing* group, such as a job queue, any member may take the next events. It *fetches* them
with the operation `group.fetch`, which leases them to it through the Raft log.
pubsub/consumer_groups/competing.py decides what a member gets. This module decides when to propose
that operation:

- `start` *parks* a fetch, which means that it keeps it in memory.
- After new entries (`applied`) and on a timer (`run`), `_propose_parked` estimates from this node's
  state how many events are available. It proposes just enough fetches for them, oldest first.
- `_on_fetched` responds with the leased events. It adds the time that the fetch was parked, because
  the lease started that long after the request was sent.

If members on another node were faster, the response is empty. The client then fetches again under a
new request number, because the cluster remembers the result of the old one.

A group with no unfinished events becomes *idle*. Nothing is estimated for it until idle_groups.py
wakes it.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, pairwise
from math import inf
from typing import Any, Final, Protocol

import trio

from cluster.core.machine.operations import pack as pack_operation
from cluster.core.server.faults import ContainFault
from cluster.core.server.idle_groups import IdleGroups
from cluster.core.server.node import ServedNode
from pubsub.consumer_groups import competing, packing
from pubsub.consumer_groups.competing import FetchState
from pubsub.consumer_groups.idle_floors import Idle
from pubsub.group_state.job_tables import event_of, is_queue
from pubsub.group_state.worker_limits import WorkerLimits, held_functions
from pubsub.jobs.one_attempt import has_one_attempt, with_one_attempt
from pubsub.jobs.revived import mark_revived, revived_versions
from pubsub.jobs.suspects import mark_suspect, with_losses
from pubsub.log import read_one
from tremula.errors import NoLeader, Stopping, TremulaError
from tremula.events.addressing import ADDRESSED, is_for_group, resolve
from tremula.events.event import JOB_SUBMITTED as _JOB_SUBMITTED
from tremula.events.event import SYSTEM_TOPICS, Event
from tremula.events.topics import Pattern, compiled
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import BOOKMARK_REVISIONS
from tremula.requests import REQUESTS
from tremula.runtime.tasks.callback_result import Done
from tremula.values.rejection import Rejection

FETCH: Final = "group.fetch"
POLL_INTERVAL_S: Final = 0.05
"""The longest delay in noticing a change that has no entry, such as a rate allowing a job."""
POLL_INTERVAL_MIN_S: Final = 0.01
"""Redeliveries that become due within this time share a fetch."""
RESPONSE_MARGIN_MS: Final = round(2_000 * POLL_INTERVAL_S)
"""A fetch stops waiting at least this long before its timeout, because only a poll ends it."""
LEADERLESS_S: Final = 2.0
"""How long a node without a leader keeps a fetch that another node could serve."""
IDLE_POLL_S: Final = 1.0
"""How often an idle group is checked for fetches of closed connections."""
SILENT_S: Final = 2.0
"""A caller that sends nothing for this long may be frozen. A waiting client pings each second."""
SAMPLE_EVENTS_MAX: Final = 64
SAMPLES_MAX: Final = 8  # in one estimate, while none of them matches
JOB_SUBMITTED: Final = SYSTEM_TOPICS[_JOB_SUBMITTED]
READ_GAP_MAX: Final = 16
"""Events that are at most this far apart are read in one call, together with those in between."""

# These operations can make events available to a group without publishing a new event.
_SILENT_OPERATIONS: Final = tuple(name for name, row in REQUESTS.items() if row.wakes_fetches)


class FetchCaller(Protocol):
    """The sender of a fetch: a client, or the node itself."""

    @property
    def principal(self) -> str: ...

    @property
    def heard_at(self) -> float:
        """When it last sent anything."""

    def respond(self, request_id: int, result: object) -> None:
        """Respond with a result, a Rejection or a TremulaError."""

    def is_pending(self, request_id: int) -> bool:
        """Return whether the request still waits for its response."""


@dataclass(slots=True, eq=False, repr=False)
class _Fetch:
    """A fetch that is parked or proposed."""

    caller: FetchCaller
    request_id: int
    member: str
    operation: bytes
    events_max: int
    deadline: float
    reports_lease: bool | None  # the response ends with the remaining time of the lease
    packed: bool | None  # the member accepts events in their stored form
    parked_at: float = field(default_factory=trio.current_time)
    is_early: bool = False  # proposed before its job, which may turn out to be a duplicate

    def respond_empty(self) -> None:
        self.caller.respond(self.request_id, [0, 0, [], 0])  # token, deadline, events, waited_ms


@dataclass(slots=True, eq=False, repr=False)
class _Group:
    """The fetches of one group."""

    name: str
    on_woken: Callable[[_Group], None]
    expires_at: float = 0.0  # when to poll it; 0 unless it is idle
    parked: dict[_Fetch, None] = field(default_factory=dict)
    has_jobs: bool = False  # the group is a job queue
    events_in_flight: int = 0  # how many events the proposed fetches may take
    matched_to: int = 0  # the group's cursor when the search for a matching event began
    scanned_to: int = 0  # no event between `matched_to` and this revision matches
    pattern: Pattern | None = None
    retry_at: float = 0.0  # after an empty result, wait for a change or until this time

    def wake(self) -> None:
        self.on_woken(self)


class Fetches:
    """All fetches of a node's client port."""

    def __init__(
        self, node: ServedNode, idle: IdleGroups, flush: Callable[[], None], contain: ContainFault
    ) -> None:
        self._idle = idle
        self._contain_fault = contain
        self.submit: Callable[[FetchCaller, int, bytes, Done], None]  # set by the Proposer
        self._node = node
        self._flush = flush
        self._groups: dict[str, _Group] = {}
        self._awake: dict[_Group, None] = {}  # all but those that `IdleGroups` waits for
        self._woken: dict[_Group, None] = {}  # by the entries that are being checked
        self._seen = 0  # events up to this revision have been checked
        self._silent_changes = 0
        self._elapsed: tuple[int, float] = (0, 0.0)  # the elapsed clock, and when it was read
        self._leaderless_at: float | None = None
        self._work = trio.Event()
        self._polled_at = -inf
        self._pause = trio.CancelScope()  # its deadline is the next redelivery

    def start(
        self,
        caller: FetchCaller,
        request_id: int,
        args: list[Any],
        identity: tuple[int, int],
        meta: list[Any] | int | None,
    ) -> None:
        """Propose a fetch now if an event may be available, or else park it."""
        name, member, events_max, bytes_max, wait_ms, reports_lease, packed, *_ = args
        arguments = [name, member, events_max, bytes_max]
        operation = pack_operation(*identity, FETCH, arguments, caller.principal, meta)
        until = trio.current_time() + wait_ms * 0.001
        events_max = max(1, events_max)
        fetch = _Fetch(
            caller, request_id, member, operation, events_max, until, reports_lease, packed
        )
        group = self._groups.get(name)
        if group is None:
            group = self._groups[name] = _Group(name, self._on_woken)
            self._awake[group] = None
        self._work.set()
        if not wait_ms:
            self._wake(group)
            state = competing.fetch_state(self._node.machine.connection, name)
            self._estimate_available(group, state)  # finds out whether the group is a job queue
            self._propose(group, fetch)
            return
        group.parked[fetch] = None
        group.expires_at = min(group.expires_at, until)
        if group in self._awake:
            self._propose_parked(group)

    def follow_submission(self, args: list[Any]) -> None:
        """Propose a fetch of an idle queue right after a `job.submit`, so both share one commit."""
        group = self._groups.get(QUEUE_PREFIX + args[0]) if args and type(args[0]) is str else None
        is_delayed = group and type(args[-1]) is dict and args[-1].keys() & {"delay_ms", "at_ms"}
        if group and group.parked and not (group.events_in_flight or is_delayed):
            self._propose_parked(group, expects_job=True)

    def applied(self) -> None:
        """Wake the fetches of groups that the applied entries may have given new events."""
        machine = self._node.machine
        if self._groups:
            self._elapsed = (machine.elapsed_ms, trio.current_time())
        has_changes = machine.changed_metadata or machine.revision != self._seen or self._woken
        if not (self._awake and has_changes):
            self._seen = machine.revision
            return
        counts = machine.operations
        silent_changes = sum(counts[name][0] for name in _SILENT_OPERATIONS if name in counts)
        silent_changes += machine.wakeups.ready_jobs
        wake_all = silent_changes != self._silent_changes
        self._silent_changes = silent_changes
        topics: dict[str, None] = {}
        if not wake_all and machine.revision > self._seen:
            found = self._node.read_events(self._seen + 1, SAMPLE_EVENTS_MAX, 1 << 20)
            wake_all = len(found) >= SAMPLE_EVENTS_MAX
            topics = {event.topic: None for event in found}
        self._seen = machine.revision
        woken, self._woken = self._woken, {}
        for group in list(self._awake):
            # A member whose fetch was empty may not have sent the next one yet.
            if (group.parked or group.retry_at) and (
                wake_all
                or group in woken
                or group.pattern is None
                or self._has_match(group, topics)
            ):
                group.retry_at = 0.0
                self._propose_parked(group)

    def stop(self) -> None:
        """Fail all parked fetches with `Stopping`, so that their clients retry on another node."""
        self._refuse(Stopping())

    async def run(self) -> None:
        """Poll for events that become due, and end fetches that time out, until cancelled."""
        while True:
            await self._work.wait()
            with self._pause:
                await trio.sleep(POLL_INTERVAL_S)
            self._pause = trio.CancelScope()
            now = self._polled_at = trio.current_time()
            self._check_leader(now)
            for group in [each for each in self._groups.values() if each.expires_at <= now]:
                self._poll(group, now)
            if not self._groups:
                self._work = trio.Event()
            self._flush()

    def _poll(self, group: _Group, now: float) -> None:
        """End a group's overdue fetches. Then propose others, or forget the group if it has
        none."""
        had_fetches = bool(group.parked)
        self._expire_parked(group, now)
        if had_fetches and group not in self._awake:  # it stays idle until they come back
            group.expires_at = min([now + IDLE_POLL_S, *(each.deadline for each in group.parked)])
        elif group.parked:
            self._propose_parked(group)
        elif not group.events_in_flight:
            self._wake(group)
            del self._groups[group.name], self._awake[group]

    def _wake(self, group: _Group) -> None:
        group.scanned_to = max(group.scanned_to, self._idle.remove(group.name, group.wake))
        group.expires_at = 0.0
        self._awake[group] = None

    def _on_woken(self, group: _Group) -> None:
        self._wake(group)
        self._woken[group] = None

    def _try_idle(self, group: _Group, state: FetchState | None) -> None:
        """Stop polling a group that only an event or a change of the group can give work."""
        if state is None or state.jobs is not None or not state.is_drained:
            return
        has_read_all = group.scanned_to >= self._node.machine.revision
        if state.paused or has_read_all:
            following = Idle(group.name, state.pattern, None, group.matched_to)
            self._idle.add(group.name, group.wake, None if state.paused else following)
            del self._awake[group]

    def _has_match(self, group: _Group, topics: dict[str, None]) -> bool:
        assert group.pattern is not None, "`_estimate_available` has set it"
        if group.has_jobs:
            return JOB_SUBMITTED in topics
        return any(topic in ADDRESSED or group.pattern.matches(topic) for topic in topics)

    def _check_leader(self, now: float) -> None:
        if self._node.leader is not None:
            self._leaderless_at = None
        elif self._leaderless_at is None:
            self._leaderless_at = now
        elif now >= self._leaderless_at + LEADERLESS_S:
            self._refuse(NoLeader())

    def _refuse(self, error: TremulaError) -> None:
        for group in self._groups.values():
            self._wake(group)
            for fetch in group.parked:
                fetch.caller.respond(fetch.request_id, error)
            group.parked.clear()
        self._flush()

    def _expire_parked(self, group: _Group, now: float) -> None:
        """Send an empty response to fetches that have timed out, and drop those of closed
        connections."""
        for fetch in list(group.parked):
            if not fetch.caller.is_pending(fetch.request_id):
                del group.parked[fetch]
            elif now >= fetch.deadline:
                del group.parked[fetch]
                fetch.respond_empty()

    def _propose_parked(self, group: _Group, *, expects_job: bool = False) -> None:
        """Propose parked fetches, oldest first, while there may be events for them."""
        while group.parked:
            state = competing.fetch_state(self._node.machine.connection, group.name)
            if expects_job and state and state.jobs == 0 and state.is_drained:
                state = state._replace(jobs=1)
            if self._estimate_available(group, state) <= group.events_in_flight:
                if not group.events_in_flight:
                    self._try_idle(group, state)
                self._propose_for_held_jobs(group, state)
                return
            if trio.current_time() < group.retry_at:
                return
            fetch = next(iter(group.parked))
            fetch.is_early = expects_job
            self._unpark(group, fetch)

    def _unpark(self, group: _Group, fetch: _Fetch) -> None:
        """Propose a parked fetch. A silent caller has to show that it is alive, with a new one."""
        del group.parked[fetch]
        if trio.current_time() > fetch.caller.heard_at + SILENT_S:
            fetch.respond_empty()
            self._flush()
        elif fetch.caller.is_pending(fetch.request_id):
            self._propose(group, fetch)

    def _propose_for_held_jobs(self, group: _Group, state: FetchState | None) -> None:
        """Propose the fetches of workers with capacity for a function whose jobs are held."""
        if state is None or state.jobs is None or trio.current_time() < group.retry_at:
            return
        connection = self._node.machine.connection
        functions = list(held_functions(connection, state.group_id))
        if not functions or not self._estimate_available(group, state._replace(jobs=1)):
            return
        for fetch in list(group.parked):
            worker = WorkerLimits(connection, state.group_id, fetch.member)
            if worker.can_run_any(functions):
                self._unpark(group, fetch)

    def _estimate_available(self, group: _Group, group_state: FetchState | None) -> int:
        """Estimate how many events the group could deliver now."""
        machine = self._node.machine
        if group_state is None:
            return 1 << 30  # An unknown or partitioned group: the operation rejects each fetch.
        if group.pattern is None or group.pattern.text != group_state.pattern:
            group.pattern = compiled(group_state.pattern)
            group.matched_to = group.scanned_to = 0
        group.has_jobs = group_state.jobs is not None
        if group_state.paused or not group_state.may_lease:
            return 0
        elapsed_ms, at = self._elapsed
        elapsed_ms = max(elapsed_ms, machine.elapsed_ms)
        now_ms = elapsed_ms + int((trio.current_time() - at) * 1000) if at else elapsed_ms
        due = group_state.redelivery_due_ms
        expected = int(due is not None and due <= now_ms)
        if group_state.jobs is not None:
            return group_state.jobs * expected
        if due is not None and due > now_ms:
            self._poll_after((due - now_ms + 1) / 1000)  # both clocks are rounded down
        if group_state.may_read:
            expected += self._estimate_unread(group, group_state.cursor)
        return expected

    def _poll_after(self, delay_s: float) -> None:
        poll_at = max(trio.current_time() + delay_s, self._polled_at + POLL_INTERVAL_MIN_S)
        self._pause.deadline = min(self._pause.deadline, poll_at)

    def _estimate_unread(self, group: _Group, cursor: int) -> int:
        """Estimate how many events after the cursor match, from a sample of the first ones."""
        assert group.pattern is not None, "`_estimate_available` has set it"
        if not group.matched_to <= cursor <= group.scanned_to:
            group.matched_to = group.scanned_to = cursor
        position = group.scanned_to
        if cursor < position - BOOKMARK_REVISIONS:  # retention waits for it, and a fetch rescans
            self._idle.advance(position, [Idle(group.name, group.pattern.text, None, cursor)])
        matching = 0
        for _ in range(SAMPLES_MAX):
            position = group.scanned_to
            found = self._node.read_events(position + 1, SAMPLE_EVENTS_MAX, 1 << 20)
            for event in found:
                if is_for_group(event, group.name, group.pattern):
                    matching += 1
                elif not matching:
                    group.scanned_to = event.revision
            if len(found) < SAMPLE_EVENTS_MAX:
                return matching
            if matching:
                break
        ahead = self._node.machine.revision - position
        return max(1, matching * ahead // (found[-1].revision - position))

    def _propose(self, group: _Group, fetch: _Fetch) -> None:
        group.events_in_flight += fetch.events_max
        waited_ms = int((trio.current_time() - fetch.parked_at) * 1000)
        done = partial(self._on_fetched, group, fetch, waited_ms)
        self.submit(fetch.caller, fetch.request_id, fetch.operation, done)

    def _on_fetched(self, group: _Group, fetch: _Fetch, waited_ms: int, result: Any) -> None:
        """Respond to a fetch that has been applied here or has failed."""
        group.events_in_flight -= fetch.events_max
        if result is not None and not isinstance(result, (Rejection, TremulaError)):
            try:
                result = self._response(group, fetch, waited_ms, result)
            except Exception as error:
                result = self._contain_fault(FETCH, error)
        fetch.caller.respond(fetch.request_id, result)

    def _response(self, group: _Group, fetch: _Fetch, waited_ms: int, result: Any) -> list[Any]:
        token, deadline_ms, leased = result
        if not (leased or fetch.is_early):
            group.retry_at = trio.current_time() + POLL_INTERVAL_S
        connection = self._node.machine.connection
        group.has_jobs = is_queue(connection, group.name)
        found: list[Any]
        if group.has_jobs:
            found = self._with_jobs(group, leased)
        else:
            packed = packing.pack(connection, leased) if fetch.packed else None
            found = packed or self._with_events(leased)
        response = [token, deadline_ms, found, waited_ms]
        if fetch.reports_lease:
            response.append(max(0, deadline_ms - self._node.machine.elapsed_ms))
        return response

    def _with_jobs(self, group: _Group, leased: list[list[int]]) -> list[list[object]]:
        """Return `[[attempt, job as an event], ...]`, with only the id for a job that no longer
        exists."""
        machine = self._node.machine
        found: list[list[object]] = []
        job_ids = [each[0] for each in leased]
        revived = revived_versions(machine.connection, job_ids)
        lost = with_losses(machine.connection, job_ids)
        is_single = has_one_attempt(machine.connection, group.name)
        for job_id, attempt, *begun in leased:
            job = event_of(machine.connection, group.name, job_id, *begun)
            if job is not None:
                job = machine.jobs.for_worker(job)
                job = mark_suspect(machine.connection, job, attempt, job_id in lost)
                if job_id in revived:
                    job = mark_revived(job)
                if is_single:
                    job = with_one_attempt(job)
            found.append([attempt, job_id if job is None else job])
        return found

    def _with_events(self, leased: list[list[int]]) -> list[list[object]]:
        """Return `[[attempt, event], ...]`.

        A replayed or redriven event is `[attempt, event, original, redrives]`, and an event that
        retention has removed is only its revision.
        """
        found: dict[int, Event] = {}
        response: list[list[object]] = []
        revisions = sorted([revision for revision, _ in leased])
        # Read nearby revisions together. `bounds` has the first and the last one of each run.
        gaps = [pair for pair in pairwise(revisions) if pair[1] - pair[0] > READ_GAP_MAX]
        bounds = [*revisions[:1], *chain(*gaps), *revisions[-1:]]
        for first, last in zip(bounds[::2], bounds[1::2], strict=True):
            while first <= last and (
                page := self._node.read_events(first, last - first + 1, 1 << 20)
            ):
                found |= {event.revision: event for event in page}
                first = page[-1].revision + 1
        for revision, attempt in leased:
            event = found.get(revision)
            if event is None:
                response.append([attempt, revision])
            elif event.topic not in ADDRESSED:
                response.append([attempt, event])
            elif resolved := resolve(event, partial(read_one, self._node.read_events)):
                response.append([attempt, event, resolved.event, resolved.redrives])
            else:
                response.append([attempt, revision])
        return response
