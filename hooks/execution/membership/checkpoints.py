"""Send checkpoints, retry them until there is a definite result, and handle rejections.

A *checkpoint* is the write that commits a handler's finished events together with their effects.
`work/progress.py` builds it and describes its format. It has one of these results:

- No response: the same checkpoint is sent again.
- Rejected as a whole: its events wait for the next one, which is smaller if this one was too large.
- Accepted: the result lists the events whose effects were rejected. Those that lost a transaction
  conflict run again, those that do not fit are held (`work/held.py`), and the others have failed
  permanently.

A *lane* is one handler on this node. A *hook on keys* is a handler with `definition.keys`, whose
failed keys the cluster retries instead of storing dead letters (`work/key_hooks.py`).
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Any

import trio

from hooks.attempts.history import History
from hooks.execution.events.guards import has_ended
from hooks.execution.events.partition import PartitionWork
from hooks.execution.membership.lane import Lane
from hooks.execution.work.folding import on_folded, request_lagging
from hooks.execution.work.handler_work import HandlerWork
from hooks.execution.work.held import Quota
from hooks.execution.work.progress import Checkpoint, HandlerProgress
from hooks.limits import HookLimits
from hooks.ports import ClusterPort, Unavailable
from hooks.replicated import key_feeds, passed_calls
from hooks.replicated.folds import MARKS_ALONE_SINCE, with_fold
from hooks.replicated.handled_changes import with_changes
from pubsub import group_reads
from pubsub.consumer_groups import capacity
from pubsub.consumer_groups.checkpoint import free_dead_letters
from pubsub.group_state import failed_changes, first_failures, inheritance
from pubsub.group_state.effect_unit import EFFECTS_REFUSED_PREFIX
from pubsub.group_state.group_tables import load_group
from pubsub.group_state.handovers import checksum_of
from pubsub.group_state.key_rates import DEBTS_MAX
from pubsub.log import read_one
from tremula.events.key_changes import READ_OLD
from tremula.groups.worker_session import DEAD, KEY_RETRIED, SKIPPED
from tremula.values.read_sets import RETRIED
from tremula.values.rejection import Rejection


@dataclass(eq=False, repr=False)
class Checkpoints:
    """Sends the checkpoints of one member."""

    _port: ClusterPort
    _member: str
    _limits: HookLimits
    _history: History
    _: KW_ONLY
    on_fenced: Callable[[], None]  # must reread the assignments immediately
    on_response: Callable[[str], None]  # gets the handler's name after each result
    on_given_up: Callable[[str, int, str, str], None] = lambda *_: None
    """Gets the handler, revision and error of each failed event, and what becomes of it."""
    read_quota: Callable[[], Quota | None] = lambda: None

    def send(self, lane: Lane, nursery: trio.Nursery, now_ms: int, *, flush: bool) -> int | None:
        """Send a checkpoint if it is due, or with `flush`. Return when the next one is due."""
        if failing := lane.work.outcomes.retry_times.unrecorded:
            revisions = [*failing][: first_failures.REPORTED_MAX]
            nursery.start_soon(self._report_failing, lane.placement.group, revisions)
            failing.clear()
            request_lagging(lane.work)
        lane.work.moves_marks = self._port.entry_version >= MARKS_ALONE_SINCE
        progress, held = lane.progress, lane.work.outcomes.held
        if held.by_key and progress.in_flight is None and now_ms >= held.poll_ms:
            self._release_held(lane, now_ms)
        checkpoint = progress.build(now_ms, flush=flush or lane.is_draining)
        if checkpoint is not None:
            nursery.start_soon(self._send, lane, checkpoint)
        elif progress.in_flight is None:
            if lane.is_draining:
                lane.is_flushed = progress.is_settled and not lane.work.running
            if lane.work.partitions:
                due_ms = progress.due_ms(now_ms)
                return min(held.poll_ms, due_ms or held.poll_ms) if held.by_key else due_ms
        return None

    def _release_held(self, lane: Lane, now_ms: int) -> None:
        group = load_group(self._port.connection, lane.placement.group)
        free = 0 if group is None else free_dead_letters(group)
        if lane.work.outcomes.held.release(free, self.read_quota(), now_ms):
            lane.work.forget_settled()
            self.on_response(lane.name)

    async def _report_failing(self, group: str, revisions: list[int]) -> None:
        """Record in the cluster that events are failing, so `retry_for` survives a handover."""
        with suppress(Unavailable):  # their next failures report them again
            await self._port.submit(first_failures.OPERATION, [group, revisions])

    async def _send(self, lane: Lane, checkpoint: Checkpoint) -> None:
        progress, work = lane.progress, lane.work
        rows = self._with_key_changes(lane, checkpoint)
        if checkpoint.folds:
            folds = {each.partition: each for each in checkpoint.folds.values()}
            rows = [with_fold(row, folds[row[0]]) if row[0] in folds else row for row in rows]
        arguments: list[object] = [lane.placement.group, self._member, rows, checkpoint.effects]
        notes = [] if work.definition.keys is None else self._key_notes(lane, checkpoint)
        if debts := _debts(lane, checkpoint, self._port.monotonic_ms()):
            arguments += [checkpoint.chains, notes, checkpoint.orders or None, debts]
        elif checkpoint.orders:
            arguments += [checkpoint.chains, notes, checkpoint.orders]
        elif notes:
            arguments += [checkpoint.chains, notes]
        elif checkpoint.chains:
            arguments.append(checkpoint.chains)
        result, is_repeated = await self._submit(arguments)
        code = result.code if isinstance(result, Rejection) else None
        lane.is_over_quota = code == capacity.QUOTA_EXCEEDED
        if code in capacity.CODES and not progress.lists_orders:
            progress.lists_orders = True
            self._log_refusal(work, result)
            progress.on_refused()
        elif isinstance(result, Rejection):
            # Each event with effects needs space for a dead letter, in case they are rejected.
            risky = sum(bool(item.effects) or item.error is not None for item in checkpoint.items)
            must_split = code == "too_costly" or (code == capacity.DEAD_LETTERS_FULL and risky > 1)
            if must_split or lane.is_over_quota:  # a part of it may fit
                progress.halve()
            if not must_split:
                await self._on_refusal(work, result)
            progress.on_refused()
        else:
            conflicts, refused = _split_rejections(result, checkpoint)
            if conflicts:
                checkpoint = progress.on_conflicts(conflicts, self._port.monotonic_ms())
            if is_repeated:
                refused += self._find_rejected_effects(lane.placement.group, checkpoint)
            self._confirm(progress, checkpoint, refused)
            if checkpoint.orders and (unfit := _unfit(conflicts)):
                work.outcomes.held.hold(unfit)
                work.forget_settled()
            if checkpoint.folds:
                inherited = inheritance.inherited(self._port.connection, lane.placement.group)
                on_folded(work, checkpoint.folds, inherited)
        self.on_response(lane.name)
        for partition, _ in checkpoint.floors:
            if partition.passed_calls >= self._limits.partition_events_max:
                await self._forget_calls(lane, partition)

    async def _forget_calls(self, lane: Lane, partition: PartitionWork) -> None:
        """Delete the completions of the ended calls that the reader has not reached."""
        port, position = self._port, lane.work.position_of(partition)
        partition.passed_calls = sum(revision > position for revision in partition.open)
        ahead = (revision for revision in partition.completed_above if revision > position)
        events = filter(None, map(partial(read_one, port.read_events), ahead))
        if ended := [each.revision for each in events if has_ended(port, each)]:
            with suppress(Unavailable):  # the next time includes them
                arguments = [lane.placement.group, partition.number, ended]
                await port.submit(passed_calls.OPERATION, arguments)
                partition.forget_calls(ended)

    def _key_notes(self, lane: Lane, checkpoint: Checkpoint) -> list[list[int]]:
        """Return `[revision, retry number, flags]` for the events of a hook on keys that need it.

        Those are the retries, and the events with `key_flags` that the cluster has not stored yet.
        """
        feed = key_feeds.find(self._port.connection, lane.placement.group)
        if feed is None or not feed.is_exact:
            return []
        known = READ_OLD if feed.reads_old else 0
        noted = (item for item in checkpoint.items if item.retry or item.key_flags & ~known)
        return [[item.revision, item.retry, item.key_flags] for item in noted]

    def _with_key_changes(self, lane: Lane, checkpoint: Checkpoint) -> list[Any]:
        """Return a checkpoint's rows with the handled changes that may supersede a dead letter."""
        tracked = partial(failed_changes.tracked_keys, self._port.connection, lane.placement.group)
        changes = lane.work.outcomes.key_changes.to_report(checkpoint.items, tracked)
        rows: list[Any] = checkpoint.rows
        return [with_changes(row, changes[row[0]]) if row[0] in changes else row for row in rows]

    def _find_rejected_effects(self, group: str, checkpoint: Checkpoint) -> list[tuple[int, str]]:
        """Find the effects that were rejected when a checkpoint's first response was lost.

        The response to a retry does not list them, but the dead letters do. The prefix of their
        stored error is the only mark that they have.
        """
        found: list[tuple[int, str]] = []
        unit: Any
        for unit in checkpoint.effects:
            _partition, own_revision, _effects, *batch = unit
            other_revisions = batch[0] if batch else ()
            for revision in (own_revision, *other_revisions):
                for dead_letter in group_reads.dead_letters(
                    self._port.connection, group, revision - 1, 1
                ):
                    error = str(dead_letter["error"])
                    if dead_letter["revision"] == revision and error.startswith(
                        EFFECTS_REFUSED_PREFIX
                    ):
                        found.append((revision, error.removeprefix(EFFECTS_REFUSED_PREFIX)))
        return found

    def _confirm(
        self, progress: HandlerProgress, checkpoint: Checkpoint, refused: Sequence[tuple[int, str]]
    ) -> None:
        """Report the failed events of an accepted checkpoint, and release all of its events.

        `refused` has the revision and the reason for each event whose effects were rejected.
        """
        handler = progress.work.definition.name
        retried = KEY_RETRIED if progress.work.definition.keys is not None else None
        calls = {item.revision for item in checkpoint.items if item.is_call} if refused else ()
        repeated = (
            {item.revision for item in checkpoint.items if item.attempt > 1} if retried else ()
        )
        for revision, reason in refused:
            self._history.record_refused(handler, revision, reason)
            if revision in repeated:  # the logs must not grow with the retries of a key
                continue
            self._port.log.warning(
                "effects refused", handler=handler, revision=revision, reason=reason
            )
            fate = retried or (SKIPPED if revision in calls else DEAD)
            self.on_given_up(handler, revision, EFFECTS_REFUSED_PREFIX + reason, fate)
        for item in checkpoint.items:
            if item.error and item.revision not in repeated:
                fate = retried or (SKIPPED if item.skipped else DEAD)
                self.on_given_up(handler, item.revision, item.error, fate)
            if item.replaced_by is not None:
                self._history.record_coalesced(handler, item.revision, item.replaced_by)
        progress.on_confirmed(len(refused), sum(revision in calls for revision, _ in refused))

    async def _submit(self, arguments: Sequence[object]) -> tuple[Any, bool]:
        """Submit a checkpoint. Return the result and whether it had to be retried."""
        is_repeated = False
        while True:
            try:
                return await self._port.submit("group.checkpoint", arguments), is_repeated
            except Unavailable:
                is_repeated = True
                await trio.sleep(self._limits.rejected_pause_ms / 1000)

    async def _on_refusal(self, work: HandlerWork, refusal: Rejection) -> None:
        """Stop partitions that have a new owner, then sleep to avoid a tight loop of rejections."""
        if refusal.code == "fenced":
            work.metrics.checkpoints_fenced += 1
            self.on_fenced()
            await trio.sleep(self._limits.assignments_poll_ms / 1000)
            return
        self._log_refusal(work, refusal)
        await trio.sleep(self._limits.rejected_pause_ms / 1000)

    def _log_refusal(self, work: HandlerWork, refusal: Rejection) -> None:
        work.metrics.checkpoints_refused += 1
        self._port.log.error(
            "checkpoint refused",
            handler=work.definition.name,
            code=refusal.code,
            reason=refusal.detail,
        )


def _unfit(returned: dict[int, Rejection]) -> dict[int, Rejection]:
    """Return the events that did not fit. Those that only follow one have no detail."""
    return {r: each for r, each in returned.items() if each.code in capacity.CODES and each.detail}


def _debts(lane: Lane, checkpoint: Checkpoint, now_ms: int) -> list[list[int]]:
    """Return what a checkpoint's keys have used of `rate_per_key`, if they can move at any time."""
    shaping = lane.work.scheduler.shaping
    if shaping is None or shaping.key_rate is None or lane.holdings.status is None:
        return []
    debts = {item.key: shaping.key_rate.debt_ms(item.key, now_ms) for item in checkpoint.items}
    return [[checksum_of(key), ms] for key, ms in debts.items() if ms][:DEBTS_MAX]


def _split_rejections(
    result: Sequence[Any], checkpoint: Checkpoint
) -> tuple[dict[int, Rejection], list[tuple[int, str]]]:
    """Return the events that are not completed, and those that have become dead letters."""
    chained = {revision for _, *revisions in checkpoint.chains for revision in revisions}
    conflicts, refused = {}, []
    for _, revision, code, detail in result:
        if (code in RETRIED and revision in chained) or (
            code in capacity.CODES and checkpoint.orders
        ):
            conflicts[revision] = Rejection(code, detail)
        else:
            refused.append((revision, f"{code}: {detail}"))
    return conflicts, refused
