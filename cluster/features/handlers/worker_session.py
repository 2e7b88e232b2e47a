"""The session of one worker: its messages, its lease, and the life of its hook service.

A *worker* is a user's process that runs hooks. It opens a stream with `hooks.attach`, and the node
starts a hook service for it. That service joins the hooks' consumer groups, and sends each attempt
down the stream. Outcomes and heartbeats come back in `hooks.report`. The worker may run attempts
only during its *lease*, which heartbeats renew. To *drain* is to finish the running attempts and
start no more.

The worker measures its lease from when it sent a heartbeat, and the node from when that arrived.
The lease never outlasts that of the service's group membership, and the service leaves its groups
only once no attempt can still run. So a worker stops before another gets the keys that it runs.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Final

import trio

from cluster.core.node.node import Node
from cluster.core.server.caller import Caller
from cluster.features.handlers.deployer import Deployer
from cluster.features.handlers.timer_warnings import WorkerTimerWarnings
from cluster.features.handlers.timers import MissedCancel
from cluster.features.handlers.worker_port import WorkerPort
from hooks.conditions.evaluator import Evaluator
from hooks.configuration.definition import group_name
from hooks.execution.events.survivors import Survivor
from hooks.execution.membership.resumption import SESSIONS_MAX, Resumption
from hooks.execution.membership.session import lease_clock_ms
from hooks.limits import OWNER_HOOKS_MAX
from hooks.ports import Unavailable
from hooks.replicated.holdings import failed_members
from hooks.replicated.worker_identities import identity_of
from hooks.routing import view_warning
from hooks.workers.runner import WorkerRunner
from hooks.workers.service import WorkerService
from hooks.workers.survivors import sort_survivors
from pubsub import group_reads
from pubsub.consumer_groups.membership import members_of
from pubsub.group_state import handovers, worker_losses
from pubsub.group_state.group_tables import load_group
from tremula.errors import Malformed, NoLeader, Stopping, Timeout, TremulaError
from tremula.groups import worker_session as messages
from tremula.protocol import ERROR, EVENTS, OK
from tremula.runtime.api.key_reader import Values
from tremula.runtime.runner import protocol
from tremula.values.arguments import are_counts

_FLUSH_BYTES: Final = 1024 * 1024  # of events; keeps each response far below the client's limit
LEADERLESS_MS: Final = 2_000  # after which a worker is sent away: longer than an election
MOVE_MS: Final = 400  # of a drain, by when it is known whether the other nodes stop too
RETURN_MS: Final = 1_000  # for which a vanished worker keeps its snoozes, and is not lost
_READ_KEYS_MAX: Final = 4_096  # in one report, so that it cannot stall the node
_ATTEMPT_MAX: Final = 2**31
_CHECKS_PER_HEARTBEAT: Final = 5
_SILENT_CHECKS: Final = 7  # counted and not timed, because this node may have been paused
_SHARED_LIMITS: Final = (
    "effects_per_event_max", "effect_steps_max", "effects_bytes_max", "error_bytes_max",
)  # fmt: skip


class WorkerSession:
    """The stream of one `hooks.attach`. It implements `OpenStream`."""

    def __init__(
        self, node: Node, caller: Caller, request_id: int, worker: str, evaluator: Evaluator
    ) -> None:
        self.principal = caller.principal
        self.worker = worker
        self.port = WorkerPort(node, caller.authorizer, evaluator)
        self.ended = trio.Event()
        self._node = node
        self._caller = caller
        self._request_id = request_id
        self._limits = limits = node.config.limits.hooks
        self._runner = WorkerRunner(self._send, self.port.redact, limits)
        self._service: WorkerService | None = None
        self._outbox: list[Sequence[object]] = []
        self._outbox_bytes = 0
        self._has_output = trio.Event()
        self._lease_ms = limits.member_ttl_ms - limits.lease_margin_ms
        self._heartbeat_ms = max(1, limits.keepalive_ms // 2)
        self._check_ms = self._heartbeat_ms / _CHECKS_PER_HEARTBEAT
        self._stamp: float | None = None  # of the last heartbeat
        self._heard_ms = lease_clock_ms()  # when that arrived
        self._granted_ms = 0  # the worker's lease ends no later than this
        self._draining = trio.Event()
        self._drain_error: TremulaError | None = None
        self._is_leaving = False  # the worker itself has asked to drain
        self._drain_by_ms = inf  # until then, that drain waits for the adoption of survivors
        self._has_begun = False  # the worker has survived the start-up of its code
        self._lost: dict[str, list[int]] = {}  # the revisions that ran when it vanished, by handler
        self._missed: set[tuple[str, str]] = set()  # the pairs of handlers in `warn_of_miss`
        self._moved: list[tuple[str, str, int]] = []  # group, key and revision; see `_move`
        self._moved_until_ms = 0.0
        self._closed = trio.Event()
        self._silent_checks = 0
        self._resumption = Resumption()
        self._survivors: list[Survivor] = []
        self._survivors_until_ms = 0  # their earlier lease ends no later than this

    def resume(self, resumption: list[Any]) -> None:
        """Continue the worker's earlier sessions. Call it before `run`. Raises Malformed."""
        match resumption:
            case [bytes(secret), int(number), [*listed], *_] if 0 <= number < SESSIONS_MAX:
                identity = identity_of(self.principal, secret)
                self._resumption = Resumption(identity, number, self._report_adoption)
            case _:
                raise Malformed("resumption: expected [secret, session number, survivors]")
        for each in listed:
            match each:
                case [str(hook), _, _, _, str(state), *_] if are_counts(each[1:4]):
                    revision, token, attempt = each[1:4]
                    attempt = min(attempt, _ATTEMPT_MAX)
                    self._survivors.append(
                        self._runner.expect(hook, revision, token, attempt, state)
                    )
                    self._survivors_until_ms = self._heard_ms + self._lease_ms
                case _:
                    raise Malformed("a survivor is [hook, revision, token, attempt, state]")

    def _report_adoption(self, handler: str) -> None:
        self._send((messages.ADOPTED, handler))

    async def run(self, hooks: list[dict[str, Any]], is_resumed: bool) -> None:
        """Deploy the worker's hooks, and serve it until it has drained or is fenced."""
        deployer = Deployer(self._node, self._caller.authorizer)
        handlers, refusals = await deployer.accept(hooks, is_resumed=is_resumed)
        limits = {name: getattr(self._limits, name) for name in _SHARED_LIMITS}
        self._send((messages.ATTACHED, self._heartbeat_ms, refusals, limits))
        for handler in handlers:
            if not is_resumed and (warning := view_warning(handler)):
                self._send((messages.WARNING, handler.name, warning))
        self._resumption.survivors = await sort_survivors(
            self.port, handlers, self._survivors, self.port.redact
        )
        self._survivors.clear()
        if handlers and not self._draining.is_set():
            node_service = self._node.hooks.runtime.service
            assert node_service is not None, "requests come after the start"
            self._service = service = WorkerService(
                self.port,
                handlers,
                self._runner,
                node_service,
                worker=self.worker,
                owner=self.principal,
                read_quota=self.port.read_quota,
                resumption=self._resumption,
            )
            async with trio.open_nursery() as nursery:
                await nursery.start(service.run)
                nursery.start_soon(self._write)
                nursery.start_soon(self._watch_leases, service)
                nursery.start_soon(self._fence, service)
                async with trio.open_nursery() as working:
                    working.start_soon(self._report_state, service, deployer)
                    await self._draining.wait()
                    working.cancel_scope.cancel()
                await service.stop()
                if self._is_leaving and service.has_left:
                    await deployer.withdraw(service.member, service.handlers)
                nursery.cancel_scope.cancel()
        self.close(self._drain_error)
        if isinstance(self._drain_error, Stopping):
            await self._wait_for_moved()

    def receive(self, received: list[Any]) -> None:
        """Handle the messages of one `hooks.report`. Hot path."""
        keys_left = _READ_KEYS_MAX
        for message in received:
            match message:
                case [messages.READ, int(read_id), [*keys], bool(is_local), *_]:
                    keys_left -= len(keys)
                    if keys_left < 0 or self._caller.is_slow:
                        self._send((messages.VALUES, read_id, None))
                    else:
                        self.port.fetch_keys(
                            keys, is_local, partial(self._send_values, read_id, keys)
                        )
                case [protocol.DONE, int(call_id), outcome, str(output), *_]:
                    self._runner.finish(call_id, outcome, output)
                case [protocol.DONE, int(call_id), outcome]:
                    self._runner.finish(call_id, outcome, "")
                case [protocol.NEXT, int(call_id), [*outcomes], str(output), *_]:
                    self._runner.advance(call_id, outcomes, output)
                case [protocol.CUT, int(call_id), *_]:
                    self._runner.cut(call_id)
                case [messages.HEARTBEAT, int(stamp) | float(stamp), *flags]:
                    self._runner.has_old_process = flags[:1] == [True]
                    self._stamp, self._heard_ms = stamp, lease_clock_ms()
                    self._has_output.set()
                    self._count_silence(0)
                case [messages.STALLED, [*names], *_]:
                    self._runner.stalled = [
                        each for each in names[:OWNER_HOOKS_MAX] if isinstance(each, str)
                    ]
                    self._recheck_worker()
                case [messages.BEGUN, *_]:
                    self._has_begun = True
                case [messages.HAZARD, str(handler), str(function), str(kind), str(text), *_]:
                    own = self._service.handlers if self._service else ()
                    if any(each.name == handler for each in own):
                        self._node.hooks.record_hazard(handler, function, kind, text)
                case [messages.DRAIN, *_]:
                    self._leave()
                case [protocol.NEXT | protocol.CUT, *_]:
                    raise Malformed("expected [14, id, outcomes, output] or [15, id]")
                case [protocol.DONE | messages.HEARTBEAT, *_]:
                    raise Malformed("expected [7, id, outcome, output] or [heartbeat, stamp]")

    def _send_values(self, read_id: int, keys: list[str], found: Values) -> None:
        """Decline a read that the worker's grants do not cover. Its client then gets the error."""
        if found is None or self._caller.is_slow or not self.port.may_read_now(keys):
            return self._send((messages.VALUES, read_id, None))
        values, expiring = found
        size_bytes = sum(map(len, filter(None, values)))
        self._send((messages.VALUES, read_id, values, expiring), size_bytes)

    def warn_of_miss(self, miss: MissedCancel) -> None:
        """Tell the worker once that its hook has tried to cancel another handler's timer."""
        if self._service is None or (miss.handler, miss.other) in self._missed:
            return
        self._missed.add((miss.handler, miss.other))
        is_own = any(each.name == miss.handler for each in self._service.handlers)
        if is_own and self.port.may_list_timers(miss.other):
            self._send((messages.WARNING, miss.handler, miss.text))

    def _leave(self) -> None:
        """Drain, but first let the survivors become attempts, which a stopping service does not."""
        self._is_leaving = True
        if self._service is not None and self._service.has_survivors:
            self._service.start_only_survivors()
            self._drain_by_ms = min(self._drain_by_ms, lease_clock_ms() + self._lease_ms)
        else:
            self.drain()

    def drain(self, error: TremulaError | None = None) -> None:
        """Start no more attempts, and end the stream with `error` after the last checkpoint."""
        if not self._draining.is_set():
            self._drain_error = error
            self._draining.set()
        if self._service is not None:
            self._service.stop_starting()
            self._runner.withdraw_unsent()

    def send_away(self, error: TremulaError) -> None:
        """Let the worker continue through another node: at once, if that interrupts nothing."""
        if self._can_move():
            self.close(error)
        else:
            self.drain(error)

    def _can_move(self) -> bool:
        has_other_nodes = self._caller.slow_notice_at < inf
        can_resume = bool(self._resumption.suffix) and has_other_nodes
        return can_resume and self._service is not None and self._service.can_move

    def _move(self, service: WorkerService, drain_began_ms: float) -> None:
        """Cut a drain short, because the worker's other keys would wait for its attempts."""
        if self._closed.is_set():
            return
        lanes = [lane for lane in service.lanes if lane.running()]
        self._moved = [
            (lane.placement.group, item.key, item.revision)
            for lane in lanes
            for item in lane.running()
        ]
        timeout_ms = max((lane.definition.timeout_ms for lane in lanes), default=0)
        self._moved_until_ms = drain_began_ms + min(timeout_ms, self._limits.drain_ms_max)
        self.close(self._drain_error)

    async def _wait_for_moved(self) -> None:
        """Keep a stopping node in the quorum for these attempts: the others may be stopped next."""
        with trio.move_on_at(self._moved_until_ms / 1000):
            for event in self._moved:
                while group_reads.is_completed(self.port.connection, *event) is False:  # noqa: ASYNC110
                    await trio.sleep(self._check_ms / 1000)

    def _has_quorum_elsewhere(self) -> bool:
        administration = self._node.peering.administration
        return administration is not None and administration.has_quorum_of_peers()

    def _count_silence(self, checks: int) -> None:
        self._silent_checks = checks
        if self._runner.is_silent != (checks >= _SILENT_CHECKS):
            self._runner.is_silent = not self._runner.is_silent
            self._recheck_worker()

    def _recheck_worker(self) -> None:
        if self._service is not None:
            self._service.recheck_worker()

    def close(self, error: TremulaError | None) -> None:
        """Send the last response. The worker may run its attempts until its lease ends."""
        if not self._closed.is_set():
            self._flush()
            self._caller.send(self._request_id, ERROR if error else OK, error and error.to_wire())
            self._caller.flush()
            self._end_stream()

    def grant(self, credits: int) -> None:
        """Ignore credits: the concurrency of its handlers limits this stream."""

    def finish(self, error: TremulaError | None) -> None:
        """Handle `cancel`, with which the worker says that it has stopped all attempts."""
        self.close(error)
        self._resumption.may_return = False
        self._runner.abandon_all()

    def end(self) -> None:
        """End the stream without a response, as when the connection is lost."""
        self._note_loss()
        self._end_stream()

    def _end_stream(self) -> None:
        self._caller.streams.pop(self._request_id, None)
        self._closed.set()
        self._resumption.may_return |= (
            bool(self._resumption.identity) and not self._draining.is_set()
        )
        self.drain()

    def _note_loss(self) -> None:
        """Remember which events were running when the worker vanished: one may have crashed it.

        A worker that is killed while it drains is being replaced, so no event is to blame.
        """
        if self._has_begun and not (self._is_leaving or self._draining.is_set()):
            self._lost = self._runner.running()

    async def _record_losses(self, service: WorkerService, names: Sequence[str]) -> None:
        """Blame the running events, unless the worker has come back and replaced its member."""
        if self._lost.keys().isdisjoint(names):
            return
        was_alone = self._runner.is_isolating
        with suppress(Unavailable):  # then this node may be the cause
            for name in names:
                revisions = self._lost.pop(name, [])[: worker_losses.REPORTED_MAX]
                if revisions and self._is_lost_in(group := group_name(name), service.member):
                    await self.port.submit(worker_losses.OPERATION, [group, revisions, was_alone])

    def _is_lost_in(self, group: str, member: str) -> bool:
        """Return whether the member is still there, or `hook.worker_ended` has removed it early."""
        row = load_group(self.port.connection, group)
        members = members_of(self.port.connection, row.id) if row else []
        is_replaced = any(handovers.replaces(each, member) for each in members)
        return member in members or (lease_clock_ms() < self._granted_ms and not is_replaced)

    async def _fence(self, service: WorkerService) -> None:
        """Give up the attempts of a worker that is gone, once it must have stopped them."""
        await self._closed.wait()
        overlapping = [each.name for each in service.handlers if each.overlap]
        was_sent_away = self._drain_error is not None
        self._runner.is_lost = not (was_sent_away or self._may_repeat_crash(overlapping))
        service.recheck_worker()
        until_ms = max(self._granted_ms, self._survivors_until_ms) + self._limits.lease_margin_ms
        await self._wait_until_replaced(service, min(until_ms, lease_clock_ms() + RETURN_MS))
        self._resumption.may_return = False
        service.recheck_worker()
        await self._record_losses(service, overlapping)
        self._runner.is_lost = True
        service.recheck_worker()
        await self._wait_until_replaced(service, until_ms)
        await self._record_losses(service, [*self._lost])
        self._runner.abandon_all()

    def _may_repeat_crash(self, names: Sequence[str]) -> bool:
        """Return whether the next worker must wait until this loss is counted.

        With `overlap`, an event could otherwise kill all workers before its first loss is counted.
        """
        failed = (failed_members(self.port.connection, group_name(name)) for name in names)
        return bool(self._lost) and (self._runner.is_isolating or any(failed))

    async def _wait_until_replaced(self, service: WorkerService, until_ms: int) -> None:
        """Wait until a time, or until the worker's next session has taken over all its keys."""
        with trio.move_on_at(until_ms / 1000):
            while service.may_hold_keys:  # noqa: ASYNC110
                await trio.sleep(self._check_ms / 1000)

    async def _watch_leases(self, service: WorkerService) -> None:
        """End the session if the worker is silent, or would be better served by another node."""
        attached_ms = lease_clock_ms()
        useful_until_ms = attached_ms + self._lease_ms
        leaderless_ms = draining_ms = 0.0
        while True:
            await trio.sleep(self._check_ms / 1000)
            now_ms = lease_clock_ms()
            self._count_silence(self._silent_checks + 1)
            if self._is_leaving and (now_ms > self._drain_by_ms or not service.has_survivors):
                self.drain()
            leaderless_ms = 0 if self._node.leader else leaderless_ms + self._check_ms
            draining_ms += 0 if self._drain_error is None else self._check_ms
            if service.needs_membership and not self._node.hooks.needs_long_leases():
                useful_until_ms = max(useful_until_ms, service.session.valid_until_ms)
            else:  # it has no membership to renew, or any other node would be as slow
                useful_until_ms = now_ms + self._lease_ms
            if now_ms > max(attached_ms, self._heard_ms) + self._lease_ms:
                self._note_loss()
                self.close(Timeout(self._lease_ms))
            elif now_ms > useful_until_ms or (leaderless_ms >= LEADERLESS_MS and self._can_move()):
                self.close(NoLeader())
            elif draining_ms > MOVE_MS and self._can_move() and self._has_quorum_elsewhere():
                self._move(service, drain_began_ms=now_ms - draining_ms)
            self._has_output.set()  # the membership may have been renewed

    async def _report_state(self, service: WorkerService, deployer: Deployer) -> None:
        """Tell the worker when it is ready, and which of its hooks get no events or timers."""
        await service.wait_settled()
        self._send((messages.READY,))
        reported: dict[str, str] = {}
        timer_warnings = WorkerTimerWarnings(self._node, self.principal, service.handlers)
        while True:
            standby = service.standby()
            for name in sorted({*reported, *standby}):
                if reported.get(name) != standby.get(name):
                    self._send((messages.STANDBY, name, standby.get(name)))
            reported = standby
            for name, text in await timer_warnings.poll():
                self._send((messages.WARNING, name, text))
            try:
                await deployer.take_over_unattended(service.superseded())
            except TremulaError as error:
                self.drain(error)
            await trio.sleep(self._heartbeat_ms / 1000)

    def _send(self, message: Sequence[object], size_bytes: int = 0) -> None:
        """Queue a message. Those of one turn of the service are sent together. Hot path."""
        if not self._outbox:
            self._has_output.set()
        self._outbox.append(message)
        self._outbox_bytes += size_bytes
        if self._outbox_bytes > _FLUSH_BYTES:
            self._flush()

    async def _write(self) -> None:
        while True:
            self._has_output = trio.Event()
            self._flush()
            await self._has_output.wait()

    def _flush(self) -> None:
        """Send the queued messages, preceded by an extension of the lease if one is possible."""
        outbox, self._outbox, self._outbox_bytes = self._outbox, [], 0
        if self._closed.is_set():
            return
        member_ms = 0 if self._service is None else self._service.session.valid_until_ms
        until_ms = min(self._heard_ms + self._lease_ms, member_ms)
        if until_ms > max(self._granted_ms, self._heard_ms):
            self._granted_ms = until_ms
            outbox.insert(0, (messages.LEASE, self._stamp, until_ms - self._heard_ms))
        if outbox:
            self._caller.send(self._request_id, EVENTS, (0, outbox))
            self._caller.flush()
