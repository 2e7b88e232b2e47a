"""A node's hook service, which reads events, runs handlers and checkpoints their progress.

Each handler has a *lane* on this node: its group membership, its checkpoint progress and its
*work*, the events that it has read and not finished. Its *placement* says whether it runs here.

The service does the I/O. The decisions are made by `roster` (placements), `work` (what to read and
start), `progress` (checkpoints) and the replicated consumer groups (who owns each partition). It
guarantees the following:

- A partition's events are handled on one node at a time, at least once, and in order per key.
  Ownership is a lease (`session`) with a fencing token, and `work` keeps the order.
- No event is dropped. At any limit, reading stops and events wait in the log on disk.
- After a crash, the events that were running run again, plus at most `unsettled_events_max` per
  handler and node. After `stop`, a reload or a handover, nothing runs again.
"""

from collections.abc import Mapping, Sequence
from functools import partial

import trio

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.file_settings import TEMPLATE_FILTER
from hooks.configuration.terms import Scope
from hooks.delivery import Delivery
from hooks.execution.attempts import Attempts
from hooks.execution.checkpoints import Checkpoints
from hooks.execution.filters import Filters, Router
from hooks.execution.history import History
from hooks.execution.lane import Lane
from hooks.execution.lanes import Lanes
from hooks.execution.partition import Item
from hooks.execution.predecessors import Predecessors
from hooks.execution.reader import EventReader
from hooks.execution.registration import Registrar
from hooks.execution.roster import ActiveConfig, NodeInfo, missing_types
from hooks.execution.runner import Runner
from hooks.execution.session import MemberSession
from hooks.execution.start_queue import Blocked
from hooks.execution.work import HandlerWork
from hooks.jobs.workers import Workers
from hooks.limits import DEFAULT_LIMITS, ERASURE_PAUSE_MS, HookLimits
from hooks.ports import ClusterPort
from hooks.replicated import registrations
from hooks.routing import Decision, Verdict
from hooks.webhooks.stored_handlers import StoredWebhookHandlers
from pubsub.topics import Pattern


class HookService:
    """Runs the handlers that this node has code for, as one member of the cluster."""

    def __init__(
        self,
        port: ClusterPort,
        handlers: Sequence[HandlerDefinition],
        runners: Mapping[HandlerType, Runner],
        *,
        boot_id: str,
        publish_topics: Sequence[Pattern] = (),
        load_problems: Mapping[str, str] | None = None,
        predecessor: "HookService | None" = None,
        limits: HookLimits = DEFAULT_LIMITS,
        sends_webhooks: bool = False,
    ) -> None:
        """`boot_id` must be unique among the node's services.

        `publish_topics` is that cluster setting as given in the node's configuration file.
        `load_problems` has the load errors by handler, module or file. `predecessor` is the service
        that this one replaces (see `runtime.take_over`). With `sends_webhooks`, it also runs the
        webhooks that were created through the API.
        """
        self._own_handlers, self._webhooks = (
            tuple(handlers),
            StoredWebhookHandlers(port, limits, is_enabled=sends_webhooks),
        )
        self.handlers = self._collect_handlers()
        self.member = f"{port.node}/{boot_id}"
        self.port = port
        self.runners = runners  # `hooks.test` uses them for dry runs
        self.limits = limits
        self.history: History = History(limits) if predecessor is None else predecessor.history
        self._flush_until_ms = 0
        problems = {**missing_types(self.handlers, runners), **(load_problems or {})}
        self.registrar = Registrar(
            port,
            self.handlers,
            limits,
            publish_topics=publish_topics,
            load_problems=problems,
            on_change=self._poll_soon,
        )
        self.session = self._make_session(predecessor)
        self.router, self._filters = Router(port.evaluator), Filters(port.evaluator, self._wake)
        self._lanes = Lanes(
            port,
            self.session,
            self.handlers,
            problems,
            limits,
            self.history,
            self._reread_assignments,
            self._decide_filter,
        )
        self._attempts = Attempts(port, runners, limits, self.history, self._wake)
        draining = None if predecessor is None else predecessor._workers
        self._workers: Workers = Workers(port, runners, limits, self.history, draining)
        self._checkpoints = Checkpoints(
            port, self.member, limits, self.history,
            on_fenced=self._on_fenced, on_response=self._poll_soon,
        )  # fmt: skip
        self._reader = EventReader(port, limits, self._filters)
        self._after_rules = Predecessors(port.node, self._filters.decide_and_cache)
        self._runtime_problems: dict[str, str] = {}  # see `report_problem`
        self._blocked: dict[str, Blocked] = {}
        self._seen: tuple[object, ...] | None = None  # the cluster state at the last placement
        self._poll_due_ms = 0
        self._needs_poll = True  # an entry was applied since the last `_poll_cluster`
        self._stopping = self._flushing = False
        self._idle = trio.Event()  # stopping, and no attempt is running
        self._checkpointed = trio.Event()  # idle, and everything is checkpointed
        self.leader_scope_idle = trio.Event()  # stopping, and no leader-scoped attempt runs
        self._wakeup = trio.Event()
        self.changed = trio.Event()  # set and replaced whenever a lane may have changed
        self._nursery: trio.Nursery | None = None
        self._apply_placements(
            ActiveConfig(registered={}, publish_topics=())
        )  # until the cluster state is read

    def _make_session(self, predecessor: "HookService | None") -> MemberSession:
        return MemberSession(
            self.port,
            self.member,
            self.limits,
            predecessor=None if predecessor is None else predecessor.member,
            on_lease_end=self._stop_attempts,
            on_session_end=self._lose,
            on_change=self._poll_soon,
        )

    def _decide_filter(self, handler: HandlerDefinition, delivery: Delivery) -> Decision | None:
        """Narrow the filter of a template to the data that it reads on this node. Hot path."""
        is_template = handler.filter == TEMPLATE_FILTER
        if is_template and not delivery.triggered and self.template_ignores(handler, delivery):
            return Decision(Verdict.FILTER, handler.filter)
        return self._filters.decide(handler, delivery)

    def template_ignores(self, handler: HandlerDefinition, delivery: Delivery) -> bool:
        """Return whether the handler's template now reads nothing that the event changes."""
        runner = self.runners.get(handler.type) if handler.filter == TEMPLATE_FILTER else None
        return runner is not None and runner.ignores(handler, delivery)

    async def wait_settled(self) -> None:
        """Wait for `is_settled`. Joining a group is a write, so the node has then caught up."""
        while not self.is_settled:
            await self.changed.wait()

    @property
    def works(self) -> list[HandlerWork]:
        """The work of each handler, in the order in which handlers start for an event."""
        return self._lanes.works

    @property
    def lanes(self) -> list[Lane]:
        """The lane of each handler, in the same order as `works`."""
        return self._lanes.all

    @property
    def is_settled(self) -> bool:
        """Whether every handler has joined its group, need not join it, or was rejected."""
        return self._lanes.may_join and all(lane.is_settled for lane in self.lanes)

    @property
    def in_flight(self) -> int:
        """The number of running attempts."""
        return self._attempts.in_flight + self._workers.in_flight

    @property
    def problems(self) -> dict[str, str]:
        """Why handlers do not run here or use a different policy, and why files or modules failed
        to load."""
        return {**self.registrar.conflicts, **self.registrar.problems}

    def running(self) -> dict[str, int]:
        """Return the number of running attempts per handler, for events and jobs together."""
        found = self._workers.running()
        for work in self.works:
            found[work.definition.name] += work.running
        return found

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until stopped or cancelled."""
        # A service without handlers can ignore applied entries.
        is_concerned = self.handlers or self._webhooks.is_enabled
        unwatch = self.port.watch_applied(self._on_applied) if is_concerned else lambda: None
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self.session.run)
                nursery.start_soon(self.registrar.run)
                nursery.start_soon(self._attempts.failure_reporter.run)
                task_status.started()
                try:
                    await self._serve(nursery)
                finally:
                    self._stop_attempts()  # the nursery cancels only attempts that have a task
        finally:
            self._nursery = None
            unwatch()

    def report_problem(self, name: str, problem: str | None) -> None:
        """Report why a running handler does not work on this node, or why a file was not reread.

        None clears the problem.
        """
        self._runtime_problems.pop(name, None)
        if problem is not None:
            self._runtime_problems[name] = problem
        self._poll_soon()

    def retire(self) -> None:
        """Stop joining groups and registering, because another service is replacing this one."""
        self.registrar.retire()
        self._lanes.is_retired = True
        self._workers.retire()

    async def stop(self, drain_ms: int | None = None) -> None:
        """Finish running attempts, checkpoint them and leave the groups, so none runs twice.

        An attempt that takes longer than `drain_ms` is stopped and left to the next owner.
        """
        self._stopping = True
        self.registrar.retire()
        self._workers.retire()
        self._wake()
        drain_ms = self.limits.drain_ms_max if drain_ms is None else drain_ms
        with trio.move_on_after(drain_ms / 1000):
            await self._idle.wait()
            await self._workers.wait_ended()
        self._stop_attempts()
        self._workers.stop()
        left = False
        # Checkpoints cannot commit without a quorum, so limit the wait.
        with trio.move_on_after(self.limits.settle_ms_max / 1000):
            await self._checkpointed.wait()
            await self._workers.wait_ended()
            left = await self.session.leave_all()
        if not left:
            self.port.log.warning("hooks stopped without leaving their groups", member=self.member)
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()

    async def _serve(self, nursery: trio.Nursery) -> None:
        while True:
            has_polled = self._poll_cluster()
            due_ms: list[int | None] = []
            if not self._stopping:
                due_ms.append(
                    self._lanes.reconcile(nursery, self._attempts.stop, has_polled=has_polled)
                )
            self._filters.begin_turn(nursery)
            has_more = not self._stopping and self._reader.read_slice()
            self._filters.begin_turn(nursery)  # a new time slice, for the filters of `after`
            due_ms.append(self._start_attempts(nursery))
            due_ms.append(self._send_checkpoints(nursery))
            if has_more:
                await trio.lowlevel.checkpoint()  # let Raft run between slices
                continue
            if self._needs_poll:
                due_ms.append(self._poll_due_ms)
            due = [ms for ms in due_ms if ms is not None]
            timeout = float("inf")
            if due:
                timeout = max(1, min(due) - self.port.monotonic_ms()) / 1000
            with trio.move_on_after(timeout):
                await self._wakeup.wait()
            self._wakeup = trio.Event()

    # Cluster state

    def _poll_cluster(self) -> bool:
        """Apply changes to registrations, leadership and assignments, a few times a second.

        Return False if it is too early to check again.
        """
        now_ms = self.port.monotonic_ms()
        if now_ms < self._poll_due_ms:
            return False
        self._poll_due_ms = now_ms + self.limits.assignments_poll_ms
        self._needs_poll = False
        connection = self.port.connection
        registrar = self.registrar
        if registrar.is_settled:
            seen = (registrations.change_count(connection), self.port.is_leader, self.port.has_jobs)
            if seen != self._seen or self._lanes.has_departed_lane():
                self._seen = seen
                self._sync_webhooks()
                self._apply_placements(ActiveConfig.load(connection))
                assert self._nursery is not None, "it runs"
                jobs = [lane.definition for lane in self.lanes if lane.placement.runs_jobs]
                self._workers.set_handlers(jobs, self._nursery)
                self._lanes.may_join = True
                registrar.recheck()
            unplaced = {lane.name: lane.problem for lane in self.lanes if lane.problem}
            registrar.set_problems({**self._runtime_problems, **unplaced})
        self._attempts.stop(self._reader.apply_assignments(self.member, self.lanes))
        self.changed.set()
        self.changed = trio.Event()
        return True

    def _collect_handlers(self) -> tuple[HandlerDefinition, ...]:
        return (
            *self._own_handlers,
            *self._webhooks.handlers([handler.name for handler in self._own_handlers]),
        )

    def _sync_webhooks(self) -> None:
        """Keep one handler for each webhook stored in the cluster."""
        handlers = self._collect_handlers()
        if handlers != self.handlers:
            self.handlers = self._lanes.handlers = handlers
            self.registrar.set_handlers(handlers)

    def _apply_placements(self, active: ActiveConfig) -> None:
        """Decide from the active registrations which handlers run on this node."""
        port = self.port
        node_info = NodeInfo(
            name=port.node, labels=port.labels, is_leader=port.is_leader, has_jobs=port.has_jobs
        )
        self._lanes.apply_placements(active, node_info)
        works = self._lanes.works
        self._reader.route_to(works, active.publish_topics)
        self._after_rules.update(active, works)

        def is_blocked(definition: HandlerDefinition, item: Item) -> bool:
            # A snapshot or a defragmentation replaces the connection.
            return self._after_rules.is_blocked(port.connection, definition, item)

        self._blocked = {
            work.definition.name: partial(is_blocked, work.definition)
            for work in works
            if work.definition.after
        }

    def note_erasure(self, revision: int) -> None:
        """Stop using values that were erased up to `revision`. Checkpoint what may quote them at
        once, because the erasure looks for that only once more."""
        self.history.note_erasure(revision)
        self._flush_until_ms = self.port.monotonic_ms() + ERASURE_PAUSE_MS // 2
        self._wake()

    def _poll_soon(self) -> None:
        self._poll_due_ms = 0
        self._wake()

    def _reread_assignments(self) -> None:
        self._reader.is_stale = True
        self._poll_soon()

    def _on_fenced(self) -> None:
        self._poll_due_ms = 0
        self._poll_cluster()

    def _lose(self, groups: Sequence[str]) -> None:
        self._attempts.stop(self._lanes.lose(groups))
        self._reread_assignments()

    # Attempts and checkpoints

    def _start_attempts(self, nursery: trio.Nursery) -> int | None:
        """Start the attempts that may start. Return when more will be due."""
        now_ms = self.port.monotonic_ms()
        works = self.works
        for work in works:
            work.wake(now_ms)
        if not self._stopping and self.session.is_valid():
            self._attempts.start(works, self._blocked, nursery)
        due = [due for work in works if (due := work.due_ms(now_ms)) is not None]
        return min(due, default=None)

    def _send_checkpoints(self, nursery: trio.Nursery) -> int | None:
        """Send the checkpoints that are due. Return when the next one is due."""
        flush = self._flushing or self.port.monotonic_ms() < self._flush_until_ms
        due_ms = self._checkpoints.send(self.lanes, nursery, flush=flush)
        if self._stopping and not any(
            lane.running() for lane in self.lanes if lane.definition.scope is Scope.LEADER
        ):
            self.leader_scope_idle.set()
        if self._stopping and not self._attempts.in_flight:
            self._idle.set()
            if self._flushing and all(lane.progress.is_settled for lane in self.lanes):
                self._checkpointed.set()
            elif not self._flushing:
                self._flushing = True
                self._wake()
        return due_ms

    def _stop_attempts(self) -> None:
        self._attempts.stop_all()

    def _on_applied(self) -> None:
        """Wake the service after a log entry is applied. Hot path."""
        if self._needs_poll and not self.handlers:
            return  # a check for new handlers is already pending, and nothing else matters
        self._needs_poll = True
        self._wake()

    def _wake(self) -> None:
        self._wakeup.set()
