"""A node's hook service, which reads events, runs handlers and checkpoints their progress.

Each handler has a *lane* on this node: its group membership, its checkpoint progress and its
*work*, the events that it has read and not finished. Its *placement* says whether it runs here. A
lane is *resident*, unless it belongs to a webhook and exists only while that has events.

One loop (`_serve`) drives everything. Each *turn* first applies the changes of the cluster. It then
visits the lanes on the *agenda*, which are those that have something to do: it reads events for
them, starts attempts, and sends checkpoints. The subfolders make the decisions (see README.md).

The service guarantees the following:

- A partition's events are handled on one node at a time, at least once, and in order per key.
  Ownership is a lease (`session`) with a fencing token, and the work keeps the order.
- No event is dropped. At any limit, reading stops and events wait in the log on disk.
- After a crash, the events that were running run again, plus at most `unsettled_events_max` per
  handler and node. After `stop`, a reload or a handover, nothing runs again.
"""

from collections.abc import Mapping, Sequence
from functools import partial

import trio

from hooks.attempts.history import History
from hooks.attempts.runner import Runner, problems_of
from hooks.configuration.definition import HandlerDefinition, HandlerType, handler_of
from hooks.configuration.file_settings import TEMPLATE_FILTER
from hooks.configuration.terms import Scope
from hooks.execution.events.partition import Item
from hooks.execution.membership.checkpoints import Checkpoints
from hooks.execution.membership.lane import Lane
from hooks.execution.membership.lanes import Lanes
from hooks.execution.membership.on_demand import OnDemandLanes, expects_large_fan_out
from hooks.execution.membership.registration import Registrar
from hooks.execution.membership.roster import ActiveConfig, NodeInfo, missing_types, taken_names
from hooks.execution.membership.session import MemberSession
from hooks.execution.membership.wait_reports import report_waits
from hooks.execution.reading.filters import Filters, Router
from hooks.execution.reading.idle_floors import advance_idle_floors
from hooks.execution.reading.reader import EventReader
from hooks.execution.running.attempts import Attempts
from hooks.execution.running.predecessors import Predecessors
from hooks.execution.scheduling.scheduler import Blocked
from hooks.execution.work.handler_work import HandlerWork
from hooks.execution.work.long_waits import STALLED, has_stall
from hooks.jobs.workers import Workers
from hooks.limits import DEFAULT_LIMITS, ERASURE_PAUSE_MS, HookLimits
from hooks.ports import ClusterPort
from hooks.replicated import registrations
from hooks.routing import Decision, RoutingVerdict
from hooks.webhooks.stored_handlers import StoredWebhookHandlers
from pubsub import group_reads
from tremula.events.topics import Pattern
from tremula.runtime.api.delivery import Delivery


class HookService:
    """Runs the handlers that this node has code for, as one member of the cluster."""

    _registrar_class = Registrar

    def __init__(
        self,
        port: ClusterPort,
        handlers: Sequence[HandlerDefinition],
        runners: Mapping[HandlerType, Runner],
        *,
        boot_id: str,
        publish_topics: Sequence[Pattern] = (),
        load_problems: Mapping[str, str] | None = None,
        predecessor: HookService | None = None,
        limits: HookLimits = DEFAULT_LIMITS,
        sends_webhooks: bool = False,
        history: History | None = None,
    ) -> None:
        """`boot_id` must be unique among the node's services.

        `publish_topics` is that cluster setting as given in the node's configuration file.
        `load_problems` has the load errors by handler, module or file. `predecessor` is the service
        that this one replaces (see `runtime.take_over`). With `sends_webhooks`, it also runs the
        webhooks that were created through the API.
        """
        self.port = port
        self._own_handlers, own_names = tuple(handlers), {handler.name for handler in handlers}
        self.webhooks = StoredWebhookHandlers(port, limits, own_names, is_enabled=sends_webhooks)
        self._name_problems: dict[str, str] = {}  # for handlers whose name is already taken
        self.handlers = self._collect_handlers()  # without the webhooks that run on demand
        self.member = f"{port.node}/{boot_id}"
        self.runners = runners  # `hooks.test` uses them for dry runs
        self.limits = limits
        self.history: History = predecessor.history if predecessor else history or History(limits)
        # The services that run hooks in connected workers (hooks/workers/). They survive a reload.
        self.worker_services: list[HookService] = predecessor.worker_services if predecessor else []
        self._flush_until_ms = 0  # until then, checkpoints are sent at once (see `note_erasure`)
        problems = {**missing_types(self.handlers, runners), **(load_problems or {})}
        self.registrar = self._registrar_class(
            port,
            self.handlers,
            limits,
            publish_topics=publish_topics,
            load_problems=problems,
            on_change=self._poll_soon,
        )
        self.session = self._make_session(predecessor)
        self.router, self._filters = Router(port.evaluator), Filters(port.evaluator, self.wake)
        self._reader = EventReader(port, limits, self._filters)
        self._lanes = Lanes(
            port, self.session, self.handlers, problems, limits, self.history, self._reader,
            self._poll_soon, self._decide_filter, runners,
        )  # fmt: skip
        self._on_demand = OnDemandLanes(
            port, self._lanes, self.webhooks, self.history, limits, self.session.predecessor
        )
        self._attempts = Attempts(port, runners, limits, self.history, self.visit)
        old_jobs = None if predecessor is None else predecessor._jobs
        self._jobs: Workers = Workers(port, runners, limits, self.history, old_jobs)
        self._checkpoints = Checkpoints(
            port, self.member, limits, self.history,
            on_fenced=self._poll_soon, on_response=self._on_checkpointed,
        )  # fmt: skip
        self._after_rules = Predecessors(port.node, self._decide_awaited)
        self._runtime_problems: dict[str, str] = {}  # see `report_problem`
        self._blocked: dict[str, Blocked] = {}  # by handler: whether `after` delays an event
        self._placed_for: tuple[object, ...] | None = None  # the cluster state of the placements
        self._assignments_version = -1
        self._polled_state: object = None
        self._may_start = False  # whether the last turn could start attempts
        self._poll_due_ms = 0
        self._needs_poll = True  # an entry was applied since the last `_poll_cluster`
        self._stopping = self._flushing = False  # flushing: the last checkpoints are being sent
        self.has_left = False  # stopped, and the cluster has confirmed that it left its groups
        self._idle = trio.Event()  # stopping, and no attempt is running
        self._checkpointed = trio.Event()  # idle, and everything is checkpointed
        self.leader_scope_idle = trio.Event()  # stopping, and no leader-scoped attempt runs
        self._wakeup = trio.Event()
        self.changed = trio.Event()  # set and replaced whenever a lane may have changed
        self._nursery: trio.Nursery | None = None
        # These placements apply until the cluster state is read.
        self._apply_placements(ActiveConfig(registered={}, publish_topics=()))

    def _make_session(self, predecessor: HookService | None) -> MemberSession:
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
            return Decision(RoutingVerdict.FILTER, handler.filter)
        return self._filters.decide(handler, delivery)

    def _decide_awaited(self, handler: HandlerDefinition, delivery: Delivery) -> Decision | None:
        """Evaluate the filter of a handler that another one names in `after`."""
        shown = self.port.filter_view(handler.name, delivery)
        if shown is None:
            return Decision(RoutingVerdict.MATCH)
        return self._filters.decide_and_cache(handler, shown)

    def template_ignores(self, handler: HandlerDefinition, delivery: Delivery) -> bool:
        """Return whether the handler's template now reads nothing that the event changes."""
        runner = self.runners.get(handler.type) if handler.filter == TEMPLATE_FILTER else None
        return runner is not None and runner.ignores(handler, delivery)

    async def wait_settled(self) -> None:
        """Wait for `is_settled`. Registering is a write, so the node has then caught up."""
        while not self.is_settled:
            await self.changed.wait()

    @property
    def works(self) -> list[HandlerWork]:
        """The work of each handler, in the order in which handlers start for an event."""
        return [lane.work for lane in self.lanes]

    @property
    def lanes(self) -> list[Lane]:
        """The lane of each handler, in the same order as `works`."""
        return self._lanes.all

    @property
    def is_settled(self) -> bool:
        """Whether every handler has joined its group, need not join it, or was rejected."""
        has_lanes = self._lanes.may_join and self._on_demand.is_settled
        return has_lanes and all(lane.is_settled for lane in self._lanes.by_name.values())

    @property
    def has_groups(self) -> bool:
        """Like `is_settled`, without the on-demand webhooks, whose lanes keep opening."""
        resident = self._lanes.resident.values()
        return self._lanes.may_join and all(lane.is_settled for lane in resident)

    def lane_of(self, name: str) -> Lane | None:
        """Return a handler's lane, if it has one on this node."""
        return self._lanes.by_name.get(name)

    def lanes_of(self, name: str) -> list[Lane]:
        """Return a handler's lanes on this node, including those of workers."""
        return [lane for each in (self, *self.worker_services) if (lane := each.lane_of(name))]

    def of_member(self, member: str | None) -> HookService:
        """Return the service of the worker that is this group member, or else this one."""
        return next((each for each in self.worker_services if each.member == member), self)

    @property
    def in_flight(self) -> int:
        """The number of running attempts."""
        in_workers = sum(each.in_flight for each in self.worker_services)
        return self._attempts.in_flight + self._jobs.in_flight + in_workers

    @property
    def problems(self) -> dict[str, str]:
        """Why handlers do not run here or use a different policy, and why files or modules failed
        to load."""
        return {**self.registrar.conflicts, **self.registrar.problems}

    def stalls(self) -> dict[str, str]:
        """Return the handlers that cannot read because of snoozed events, with that reason."""
        resident = self._lanes.resident.values()
        return {lane.name: STALLED for lane in resident if has_stall(lane.work)}

    def running_of(self, name: str) -> int:
        """Return the number of one handler's running attempts, for events and jobs together."""
        lane = self.lane_of(name)
        if lane is None or lane.is_on_demand:
            return sum(each.work.running for each in self.lanes_of(name))
        return lane.work.running + self._jobs.running_of(name)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until stopped or cancelled."""
        unwatch = self.port.watch_applied(self._on_applied, lambda: bool(self._lanes.by_name))
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self.session.run)
                nursery.start_soon(self.registrar.run)
                nursery.start_soon(self._attempts.failure_reporter.run)
                nursery.start_soon(
                    advance_idle_floors, self.port, self._reader, self.member, self.limits
                )
                nursery.start_soon(report_waits, self.port, self.member, self._lanes, self.runners)
                task_status.started()
                try:
                    await self._serve(nursery)
                finally:
                    self._stop_attempts()  # the nursery cancels only attempts that have a task
        finally:
            self._nursery = None
            unwatch()
            self._announce_change()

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
        self._jobs.retire()

    async def stop(self) -> None:
        """Finish running attempts, checkpoint them and leave the groups, so none runs twice.

        An attempt that takes longer than `drain_ms_max` is stopped and left to the next owner.
        """
        self._stopping = True
        self.registrar.retire()
        self._jobs.retire()
        self._lanes.mark_stale(lane for lane in self.lanes if lane.work.running)
        self.wake()
        with trio.move_on_after(self.limits.drain_ms_max / 1000):
            await self._idle.wait()
            await self._jobs.wait_ended()
        self._stop_attempts()
        self._jobs.stop()
        # Checkpoints cannot commit without a quorum, so limit the wait.
        with trio.move_on_after(self.limits.settle_ms_max / 1000):
            await self._checkpointed.wait()
            await self._jobs.wait_ended()
            self.has_left = await self.session.leave_all()
        if not self.has_left and self._idle.is_set() and self.port.node in self.port.slow_nodes():
            # No checkpoint follows, and the leader gets this long before the response arrives.
            with trio.move_on_after(self.limits.assignments_poll_ms / 1000):
                self.has_left = await self.session.leave_all()
        if not self.has_left:
            self.port.log.warning("hooks stopped without leaving their groups", member=self.member)
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()

    async def _serve(self, nursery: trio.Nursery) -> None:
        agenda = self._lanes.agenda
        while True:
            is_woken = self._wakeup.is_set()
            if is_woken:
                self._wakeup = trio.Event()
            self._poll_cluster()
            opens_ms = self._open_lanes()
            self._take_turn(nursery, polls=is_woken)
            if self._stopping:
                self._note_stopping()
            if agenda.has_ready or (self._reader.is_behind and not self._stopping):
                await trio.lowlevel.checkpoint()  # let Raft run between turns
                continue
            due_ms = (agenda.due_ms(), opens_ms, self._poll_due_ms if self._needs_poll else None)
            timeout = float("inf")
            if due := [ms for ms in due_ms if ms is not None]:
                timeout = max(1, min(due) - self.port.monotonic_ms()) / 1000
            with trio.move_on_after(timeout):
                await self._wakeup.wait()

    def _open_lanes(self) -> int | None:
        """Open lanes for webhooks that have been woken. Return when to call again."""
        if self._stopping or not self._lanes.may_join:
            return None
        was_settled = self._on_demand.is_settled
        due_ms = self._on_demand.update(self.port.monotonic_ms())
        if self._on_demand.is_settled and not was_settled:
            self._announce_change()
        return due_ms

    def _take_turn(self, nursery: trio.Nursery, *, polls: bool) -> None:
        """Update the lanes that are on the agenda, read for them, and start what they may start."""
        lanes, agenda, now_ms = self._lanes, self._lanes.agenda, self.port.monotonic_ms()
        may_start = not self._stopping and self.session.is_valid()
        if may_start and not self._may_start:
            lanes.mark_stale(lanes.by_name.values())
        self._may_start = may_start
        free_slots = self.limits.attempts_in_flight_max - self._attempts.in_flight
        turn = agenda.take(now_ms, free_slots, polls=polls)
        for lane in turn:
            if lane.is_stale:
                if lane.is_on_demand:
                    self._on_demand.refresh(lane)
                self._attempts.stop(lanes.refresh(lane))
            if lane.holdings.handovers:
                lanes.handovers.release_unstarted(lane, now_ms, self._stopping)
        if not self._stopping:
            for lane in turn:
                if (due_ms := lanes.reconcile(lane, nursery, self._attempts.stop)) is not None:
                    agenda.add_at(lane, due_ms)
            self._filters.begin_turn(nursery)
            readers, woken = self._reader.read_slice([lane.work for lane in turn])
            for work in (*readers, *woken):
                if not self._reader.has_read_all(work):
                    agenda.add(lanes.by_name[work.definition.name])
            agenda.extend(turn, [lanes.by_name[work.definition.name] for work in woken])
        if not turn:
            return
        self._filters.begin_turn(nursery)  # a new time slice, for the filters of `after`
        works = [lane.work for lane in lanes.in_order(turn)]
        now_ms = self.port.monotonic_ms()
        for work in works:
            if not self._stopping and (feed := self._reader.key_feeds.get(work)):
                feed.poll(now_ms)
            elif not self._stopping and (due_ms := self._reader.look_ahead(work, now_ms)):
                agenda.add_at(lanes.by_name[work.definition.name], due_ms)
            work.wake(now_ms)
        self._may_start = may_start and self.session.is_valid()
        if self._may_start:
            self._attempts.start(works, self._blocked, nursery)
        for lane in turn:
            self._end_visit(lane, nursery, now_ms)

    def _end_visit(self, lane: Lane, nursery: trio.Nursery, now_ms: int) -> None:
        """Send a lane's checkpoint if it is due, and schedule the lane's next visit."""
        agenda, work = self._lanes.agenda, lane.work
        if lane.is_gone:
            if lane.is_on_demand:
                self._on_demand.close(lane)
            if not lane.is_on_demand or self.webhooks.is_resident(lane.name):
                self._placed_for = None  # another lane may replace it
            self._poll_soon()
            return
        flush = self._flushing or now_ms < self._flush_until_ms
        checkpoint_ms = self._checkpoints.send(lane, nursery, now_ms, flush=flush)
        status_ms = self._lanes.handovers.reconcile(lane, nursery, now_ms, self._stopping)
        if lane.is_draining and self._lanes.may_leave(lane) and not self._stopping:
            agenda.add(lane)
        is_idle = lane.is_on_demand and lane not in agenda
        idle_ms = self._on_demand.close_if_idle(lane, now_ms) if is_idle else None
        if lane in agenda:
            return
        feed = None if self._stopping else self._reader.key_feeds.get(work)
        feed_ms = None if feed is None else feed.due_ms()
        for due_ms in (checkpoint_ms, work.due_ms(now_ms), idle_ms, feed_ms, status_ms):
            if due_ms is not None:
                agenda.add_at(lane, due_ms)
        is_full = self._attempts.in_flight >= self.limits.attempts_in_flight_max
        if is_full and work.has_ready and work.running:
            agenda.add_starved(lane)
        if lane.name in self._filters.waiting or (work.definition.after and work.has_events):
            agenda.add_polled(lane)
        else:
            self._reader.follow(work)

    # Cluster state

    def _poll_cluster(self) -> None:
        """Apply changes to registrations, leadership and assignments, a few times a second."""
        now_ms = self.port.monotonic_ms()
        # A snapshot replaces the connection, and may have moved partitions before `_on_applied`.
        is_early = now_ms < self._poll_due_ms and self.port.connection is self._polled_state
        if is_early and self._may_read():
            return
        self._poll_due_ms = now_ms + self.limits.assignments_poll_ms
        self._needs_poll = False
        connection = self._polled_state = self.port.connection
        registrar = self.registrar
        if registrar.is_settled:
            seen = (registrations.change_count(connection), NodeInfo.of(self.port))
            if seen != self._placed_for:
                self._placed_for = seen
                self._sync_webhooks()
                self._apply_placements(ActiveConfig.load(connection))
                assert self._nursery is not None, "it runs"
                resident = self._lanes.in_order(self._lanes.resident.values())
                jobs = [handler for lane in resident for handler in lane.placement.jobs]
                self._jobs.set_handlers(jobs, self._nursery)
                if not self._lanes.may_join:
                    self._lanes.may_join = True
                    self._lanes.mark_stale(resident)
                registrar.recheck()
            problems = self._name_problems | self._runtime_problems | self.stalls()
            waiting = problems_of(self.handlers, self.runners)
            registrar.set_problems(problems | waiting | self._lanes.problems)
        self._poll_groups()
        for work in self._reader.lookaheads:  # nothing else may wake it for a call
            self._lanes.agenda.add(self._lanes.by_name[work.definition.name])
        self._announce_change()

    def _may_read(self) -> bool:
        """Return False if reading must wait for changed handlers or settings to be loaded.

        It would otherwise pass over the events that only the new ones select. Hot path.
        """
        changes = registrations.change_count(self.port.connection)
        if self._placed_for is not None and self._placed_for[0] == changes:
            return True
        return not any(lane.work.partitions for lane in self._lanes.by_name.values())

    def _poll_groups(self) -> None:
        """Put the lanes whose groups have changed on the agenda."""
        connection, lanes = self.port.connection, self._lanes
        before, version = self._assignments_version, group_reads.assignments_version(connection)
        if version == before:
            return
        self._assignments_version = version
        if self.webhooks.is_enabled and expects_large_fan_out(self.port):
            self.runners[HandlerType.WEBHOOK].prepare()
        if (changed := group_reads.changed_between(connection, before, version)) is None:
            lanes.mark_stale(lanes.by_name.values())
            self._on_demand.note_changes(None)
            return
        found = {group: lanes.by_name.get(name) for group in changed if (name := handler_of(group))}
        # The end of a join marks its lane anyway.
        lanes.mark_stale(lane for lane in found.values() if lane and not lane.is_joining)
        self._on_demand.note_changes(group for group, lane in found.items() if lane is None)

    def _announce_change(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    def _collect_handlers(self) -> tuple[HandlerDefinition, ...]:
        taken = taken_names(self.port.connection, self._own_handlers, self.webhooks.taken_names())
        self._name_problems = {f"handler {name}": reason for name, reason in taken.items()}
        own = (handler for handler in self._own_handlers if handler.name not in taken)
        return (*own, *self.webhooks.resident())

    def _sync_webhooks(self) -> None:
        """Keep one handler for each webhook stored in the cluster."""
        handlers = self._collect_handlers()
        if handlers != self.handlers:
            self.handlers = self._lanes.handlers = handlers
            self.registrar.set_handlers(handlers)

    def _apply_placements(self, active: ActiveConfig) -> None:
        """Decide from the active registrations which handlers run on this node."""
        port = self.port
        # The group of a closed lane may be that of a webhook which now runs on demand.
        self._on_demand.note_changes(self._lanes.close_gone())
        self._lanes.apply_placements(active, NodeInfo.of(self.port))
        works = [lane.work for lane in self._lanes.resident.values() if not lane.placement.standby]
        self._reader.set_publish_topics(active.publish_topics)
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
        """Stop using values that an operator has erased, up to `revision`.

        Errors in memory may quote them. The erasure scans the stored state once more after a pause,
        so checkpoints are sent at once for a while, to arrive before that scan.
        """
        for service in self.worker_services:
            service.note_erasure(revision)
        self.history.note_erasure(revision)
        self._flush_until_ms = self.port.monotonic_ms() + ERASURE_PAUSE_MS // 2
        self._lanes.mark_stale(self._lanes.by_name.values())
        self.wake()

    def note_slowness(self) -> None:
        """Leave or rejoin groups, because this node is slow or has recovered."""
        for service in self.worker_services:
            service.note_slowness()
        self._lanes.recheck_yielding()
        self._jobs.reconcile()
        self.wake()

    def _poll_soon(self) -> None:
        self._poll_due_ms = 0
        self.wake()

    def _lose(self, lost_groups: Sequence[str]) -> None:
        self._attempts.stop(self._lanes.lose(lost_groups))

    # Attempts and checkpoints

    def visit(self, name: str) -> None:
        """Give a handler a turn soon."""
        if (lane := self._lanes.by_name.get(name)) is not None:
            self._lanes.agenda.add(lane)
        self.wake()

    def expedite(self, name: str, revision: int) -> None:
        """Checkpoint an event as soon as it has finished, because a client waits for it."""
        for service in (self, *self.worker_services):
            lane = service.lane_of(name)
            if lane and lane.progress.expedite(revision) and lane.work.finished:
                service.visit(name)

    def _on_checkpointed(self, name: str) -> None:
        self.visit(name)
        self._needs_poll = True  # for the handler's problems, which can wait
        self._announce_change()

    def _note_stopping(self) -> None:
        """Signal how far the shutdown has come, and start the last checkpoints."""
        lanes = self._lanes.by_name.values()
        if not any(lane.running() for lane in lanes if lane.definition.scope is Scope.LEADER):
            self.leader_scope_idle.set()
        if self._is_running():
            return
        self._idle.set()
        if not self._flushing:
            self._flushing = True
            self._lanes.mark_stale(lanes)
        if not self._lanes.agenda.has_ready and all(lane.progress.is_settled for lane in lanes):
            self._checkpointed.set()

    def _is_running(self) -> bool:
        return self._attempts.in_flight > 0

    def _stop_attempts(self) -> None:
        self._attempts.stop_all()

    def _on_applied(self) -> None:
        """Wake the service after a log entry is applied. Hot path."""
        if group_reads.assignments_version(self.port.connection) != self._assignments_version:
            self._poll_due_ms = 0  # a woken webhook must not wait
        elif (
            self._needs_poll
            and not self._lanes.agenda.has_polled
            and self._may_read()
            and self._reader.skip_unrelated()
        ):
            return  # the next poll is already pending, and nothing else matters
        self._needs_poll = True
        self.wake()

    def wake(self) -> None:
        """Take a turn soon, which also checks the timers."""
        self._wakeup.set()
