"""Bugs planted into whole nodes. Each breaks one guarantee.

A bug is planted with pytest's `monkeypatch`, so it affects every node of a run. A mutant pins
options, such as the workload or the kind of fault, to skip runs that cannot find it. The times and
targets of faults are still random.
"""

from collections.abc import Sequence
from typing import Any

import pytest

import cluster.core.machine.machine
import cluster.core.machine.sessions
import cluster.core.node.node
import cluster.core.node.raft_core
import cluster.core.storage.storage
import hooks.execution.runtime
import pubsub.consumer_groups.checkpoint
import pubsub.consumer_groups.competing
import pubsub.consumer_groups.competing_leases
import pubsub.consumer_groups.competing_settle
import pubsub.consumer_groups.membership
import pubsub.consumption
import pubsub.group_state.group_tables
import pubsub.retention
from cluster.core.machine import kv, transactions
from cluster.core.machine.idempotency import run_and_record
from cluster.core.machine.registry import OPERATIONS
from cluster.core.members.address_book import AddressBook
from cluster.core.raft.clock import ClusterClock
from cluster.core.raft.core import Core
from cluster.core.raft.sqlite_log import SqliteLog
from hooks.execution.events.partition import PartitionWork
from hooks.execution.service import HookService
from hooks.execution.work.handler_work import HandlerWork
from hooks.execution.work.progress import Checkpoint, HandlerProgress
from hooks.schedules import runs
from pubsub.apply import Apply
from pubsub.group_state.competing_tables import CompetingGroup, PendingEvent
from pubsub.publishing import delayed
from pubsub.subscription import Subscription
from pubsub.wall_clock import Correction
from simulation.node.sqlite_disk import NodeDisk
from tests.simulation.mutants import core_mutants
from tests.simulation.mutants.mutant import Mutant, Plant, edit
from tremula.events.addressing import ADDRESSED
from tremula.groups.assignment import Partition, assign
from tremula.limits.events import DELAYED_PUBLISHED_MAX
from tremula.runtime.calls.outcomes import Failed, Succeeded
from tremula.values.rejection import Rejection


def core(mutant: type[Core]) -> Plant:
    """Run whole nodes with a Raft core that lacks one of its rules."""

    def plant(patch: pytest.MonkeyPatch) -> None:
        patch.setattr(cluster.core.node.raft_core, "Core", mutant)

    plant.__name__ = mutant.__name__
    plant.__doc__ = mutant.__doc__
    return plant


# --- Raft and its disk ---


def the_log_is_acknowledged_unwritten(patch: pytest.MonkeyPatch) -> None:
    """Appended entries count as persisted without a commit."""

    def commit(self: SqliteLog) -> None:
        self.term_dirty = False
        self.persisted_term = self.term
        self.persisted_index = self.last.index

    patch.setattr(SqliteLog, "commit", commit)


def votes_are_forgotten(patch: pytest.MonkeyPatch) -> None:
    """The term and the vote are kept in memory only."""

    def set_term(self: SqliteLog, term: int, voted_for: str | None) -> None:
        self.term, self.voted_for = term, voted_for

    patch.setattr(SqliteLog, "set_term", set_term)


def a_sync_does_nothing(patch: pytest.MonkeyPatch) -> None:
    """The disk reports success for a sync that it has not done."""
    patch.setattr(NodeDisk, "sync", lambda self, path, book: None)


def reads_skip_the_quorum(patch: pytest.MonkeyPatch) -> None:
    """A node serves reads from its own state, without a ReadIndex round."""
    patch.setattr(cluster.core.node.node.Node, "read_index", lambda self, done: done(None))


# --- the replicated state ---


def retries_are_forgotten(patch: pytest.MonkeyPatch) -> None:
    """A retried request counts as a new one."""
    recall = cluster.core.machine.sessions.Sessions.lookup

    def forgetful(
        self: cluster.core.machine.sessions.Sessions, client_id: int, seq: int, actor: str | None
    ) -> Any:
        known = recall(self, client_id, seq, actor)
        expired = isinstance(known, Rejection) and known.code == "session_expired"
        return known if expired else cluster.core.machine.sessions.NEW

    patch.setattr(cluster.core.machine.sessions.Sessions, "lookup", forgetful)


def a_snapshot_forgets_retries(patch: pytest.MonkeyPatch) -> None:
    """A node that installs a snapshot loses the stored results of requests."""
    adopt = cluster.core.storage.storage.Storage._install_snapshot

    def forgetful(self: cluster.core.storage.storage.Storage) -> None:
        adopt(self)
        self.machine.connection.execute("DELETE FROM session_results")

    patch.setattr(cluster.core.storage.storage.Storage, "_install_snapshot", forgetful)


def events_follow_the_change(patch: pytest.MonkeyPatch) -> None:
    """The event of a change is logged with the next change."""
    emit = Apply.emit
    late: dict[int, tuple[Any, ...]] = {}

    def emit_late(self: Apply, *event: Any) -> int:
        before = late.pop(id(self.connection), None)
        late[id(self.connection)] = event
        return self.revision if before is None else emit(self, *before)

    patch.setattr(Apply, "emit", emit_late)


def an_entry_is_applied_again_after_a_restart(patch: pytest.MonkeyPatch) -> None:
    """The applied index on disk is one too low."""
    begin = cluster.core.machine.machine.Machine.__init__

    def behind(self: cluster.core.machine.machine.Machine, connection: Any) -> None:
        begin(self, connection)
        if self.applied_index > 2:
            self.applied_index -= 1

    patch.setattr(cluster.core.machine.machine.Machine, "__init__", behind)


def keys_expire_by_the_leaders_clock(patch: pytest.MonkeyPatch) -> None:
    """The steady clock follows every jump of the leader's clock."""
    stamp = ClusterClock.stamp

    def hurried(self: ClusterClock, now: float, voters: Any) -> tuple[int, int]:
        self._steady = max(self._steady, self.wall_ms())
        return stamp(self, now, voters)

    patch.setattr(ClusterClock, "stamp", hurried)


def a_clock_that_was_ahead_runs_back(patch: pytest.MonkeyPatch) -> None:
    """The cluster's clock is set back, instead of standing still."""
    patch.setattr(Correction, "wall_ms_at", lambda self, steady_ms: steady_ms + self.offset_ms)


def the_clock_is_never_corrected(patch: pytest.MonkeyPatch) -> None:
    """A cluster that starts with a wrong clock never corrects it."""
    patch.setattr(ClusterClock, "new_offset", lambda self, now, voters: None)


def sleep_ends_leases(patch: pytest.MonkeyPatch) -> None:
    """The elapsed clock includes the time for which the machines slept."""
    tick = ClusterClock.tick

    def awake(self: ClusterClock, now: float) -> None:
        before = self._slept_ms
        self._local_ms(now)
        self._elapsed += self._slept_ms - before
        tick(self, now)

    patch.setattr(ClusterClock, "tick", awake)


def keys_expire_twice(patch: pytest.MonkeyPatch) -> None:
    """An expiry is logged twice."""

    def expire(apply: Any, up_to_wall_ms: Any, limit: Any = 1) -> Any:
        first = len(apply.packed_events)
        result = kv.expire(apply, up_to_wall_ms, limit)
        again = apply.packed_events[first:]
        apply.packed_events += again
        apply.revision += len(again)
        return result

    patch.setitem(OPERATIONS, "kv.expire", OPERATIONS["kv.expire"]._replace(function=expire))


# --- readers and handlers ---


def a_resumed_reader_misses_an_event(patch: pytest.MonkeyPatch) -> None:
    """A resumed subscription starts one event late."""
    begin = Subscription.__init__

    def late(self: Subscription, pattern: Any, from_revision: int, *more: Any) -> None:
        begin(self, pattern, from_revision + (from_revision > 1), *more)

    patch.setattr(Subscription, "__init__", late)


def cursors_pass_running_handlers(patch: pytest.MonkeyPatch) -> None:
    """An event counts as complete as soon as it is read, before its handler has run."""
    build = HandlerProgress.build

    def build_now(self: HandlerProgress, now_ms: int, *, flush: bool = False) -> Checkpoint | None:
        self._floors_ms = -self._limits.floor_checkpoint_ms
        return build(self, now_ms, flush=flush)

    patch.setattr(HandlerProgress, "build", build_now)
    patch.setattr(PartitionWork, "floor_below", lambda self, reached, waiting: reached)
    # effects still apply, so an event is missed only if its handler never finishes
    patch.setattr(
        pubsub.consumer_groups.checkpoint._StoredPartition,
        "is_completed",
        lambda self, revision: revision in self.completions,
    )


def generations_are_ignored(patch: pytest.MonkeyPatch) -> None:
    """A checkpoint is accepted with any token, regardless of the partition's owner."""
    refusal = pubsub.consumer_groups.checkpoint._refusal

    def lenient(apply: Apply, row: Any, member: Any, progress: Any, stored: Any, *rest: Any) -> Any:
        forged = {}
        for number, each in stored.items():
            owned = each.row._replace(owner=member, token=progress[number].token)
            forged[number] = each._replace(row=owned)
        return refusal(apply, row, member, progress, forged, *rest)

    patch.setattr(pubsub.consumer_groups.checkpoint, "_refusal", lenient)


def a_partition_is_skipped(patch: pytest.MonkeyPatch) -> None:
    """When partitions move between several members, the last one gets no owner."""

    def skip(
        group: str, partitions: Sequence[Partition], members: Sequence[str], token: int, **more: Any
    ) -> tuple[list[Partition], int]:
        after, token = assign(group, partitions, members, token, **more)
        moved = [new.number for old, new in zip(partitions, after, strict=True) if new != old]
        if len(members) > 1 and moved:
            number = moved[-1]
            after[number] = after[number]._replace(owner=None, next_owner=None)
        return after, token

    patch.setattr(pubsub.consumer_groups.membership, "assign", skip)


# --- consumer groups ---


def a_partition_has_two_owners(patch: pytest.MonkeyPatch) -> None:
    """A partition moves without a new token, and its previous owner may keep using it."""

    def hasten(
        group: str, partitions: Sequence[Partition], members: Sequence[str], token: int, **more: Any
    ) -> tuple[list[Partition], int]:
        after, token = assign(group, partitions, members, token, **more)
        hastened = [
            new if new.next_owner is None else new._replace(owner=new.next_owner, next_owner=None)
            for new in after
        ]
        return hastened, token

    patch.setattr(pubsub.consumer_groups.membership, "assign", hasten)


def acks_are_lost(patch: pytest.MonkeyPatch) -> None:
    """An ack in a competing group succeeds and applies its effects, but the event stays pending."""

    def complete(self: CompetingGroup, event: PendingEvent, result: None) -> None:
        self.schedule_redelivery(event, event.attempt, 0)

    patch.setattr(CompetingGroup, "complete", complete)
    # this makes the group check each settlement separately
    patch.setattr(pubsub.consumer_groups.competing_settle, "_plain_acks", lambda items: None)


def leases_do_not_end(patch: pytest.MonkeyPatch) -> None:
    """The leases of a crashed member never expire."""

    def expire(apply: Apply, up_to_elapsed_ms: Any) -> int:
        return 0

    expiry = OPERATIONS["lease.expire"]._replace(function=expire)
    patch.setitem(OPERATIONS, "lease.expire", expiry)
    patch.setattr(pubsub.consumer_groups.competing_leases, "expire", expire)


def any_token_settles(patch: pytest.MonkeyPatch) -> None:
    """A settlement is accepted with any token, regardless of who holds the lease."""

    def find(apply: Apply, group_id: int, member: Any, token: int) -> list[Any]:
        return apply.connection.execute(
            "SELECT id, deadline_ms, events FROM competing_leases WHERE group_id = ? ORDER BY id",
            (group_id,),
        ).fetchall()

    patch.setattr(pubsub.consumer_groups.competing_settle, "active_lease_rows", find)


def a_fetch_leaves_its_events_to_others(patch: pytest.MonkeyPatch) -> None:
    """The cursor stops before the last leased event, so that event is delivered again."""
    read_on = pubsub.consumer_groups.competing._Fetch.read_new

    def forgetful(self: Any) -> None:
        read_on(self)
        if self.events:
            self._group.cursor = min(self._group.cursor, self.events[-1][0] - 1)

    patch.setattr(pubsub.consumer_groups.competing._Fetch, "read_new", forgetful)


def keys_are_not_waited_for(patch: pytest.MonkeyPatch) -> None:
    """An ordered group delivers an event while an earlier one with its key is in flight."""
    patch.setattr(CompetingGroup, "is_key_busy", lambda self, order_key: False)


def a_failed_event_counts_as_done(patch: pytest.MonkeyPatch) -> None:
    """The cursor passes an event whose attempt failed, so it is never retried."""
    end = HandlerWork.end

    def forgiving(self: HandlerWork, items: Any, outcome: Any, *more: Any) -> None:
        end(self, items, Succeeded() if isinstance(outcome, Failed) else outcome, *more)

    patch.setattr(HandlerWork, "end", forgiving)


def effects_leave_the_cursor_behind(patch: pytest.MonkeyPatch) -> None:
    """A checkpoint with effects applies them, but does not record its completions."""
    store = pubsub.consumer_groups.checkpoint._store_progress
    apply_effects = pubsub.consumer_groups.checkpoint._apply_effects
    had_effects: list[bool] = [False]

    def note(apply: Apply, units: Any, *rest: Any) -> Any:
        had_effects[0] = bool(units)
        return apply_effects(apply, units, *rest)

    def keep(connection: Any, group: Any, progress: Any, stored: Any) -> int:
        return int(group.token if had_effects[0] else store(connection, group, progress, stored))

    patch.setattr(pubsub.consumer_groups.checkpoint, "_apply_effects", note)
    patch.setattr(pubsub.consumer_groups.checkpoint, "_store_progress", keep)


def a_reload_forgets_what_was_done(patch: pytest.MonkeyPatch) -> None:
    """The old hook service exits without a final checkpoint."""

    async def hurry(new: HookService, old: HookService) -> None:
        old._stopping = True
        old._stop_attempts()
        await old.session.leave_all()
        assert old._nursery is not None, "it runs"
        old._nursery.cancel_scope.cancel()

    patch.setattr(hooks.execution.runtime, "take_over", hurry)


# --- delayed events, schedules, message ids, retention and replays ---


def a_new_leader_hurries_delayed_events(patch: pytest.MonkeyPatch) -> None:
    """Due events are published with the first entry of a term, and again by the timer."""
    elect = cluster.core.machine.machine.Machine._record_leader

    def hurry(self: cluster.core.machine.machine.Machine, term: int, items: Any) -> Any:
        result = elect(self, term, items)
        execute = self.connection.execute
        execute("SAVEPOINT waiting")
        delayed.publish(self._apply, self._apply.wall_ms, DELAYED_PUBLISHED_MAX)
        execute("ROLLBACK TO waiting")
        execute("RELEASE waiting")
        return result

    patch.setattr(cluster.core.machine.machine.Machine, "_record_leader", hurry)


def a_slot_fires_for_every_leader(patch: pytest.MonkeyPatch) -> None:
    """Each slot is proposed twice, as by the leaders of two terms, and both proposals apply."""
    fire, operation = runs._fire, OPERATIONS["schedule.fire"]

    def believe(apply: Any, name: str, slot_ms: int, *rest: Any) -> bool:
        apply.connection.execute(
            "UPDATE schedules SET slot_ms = ?, last_ms = NULL WHERE name = ?", (slot_ms, name)
        )
        return fire(apply, name, slot_ms, *rest)

    def fire_both(apply: Apply, firings: Any) -> Any:
        return operation.function(apply, [*firings, *firings])

    patch.setattr(runs, "_fire", believe)
    patch.setitem(OPERATIONS, "schedule.fire", operation._replace(function=fire_both))


def a_cancelled_event_comes(patch: pytest.MonkeyPatch) -> None:
    """A cancellation succeeds but has no effect."""

    def cancel(apply: Apply, identity: Any) -> bool:
        statement = "SELECT count(*) FROM delayed_events WHERE id = ?"
        return bool(apply.connection.execute(statement, (identity,)).get)

    operation = OPERATIONS["delayed.cancel"]._replace(function=cancel)
    patch.setitem(OPERATIONS, "delayed.cancel", operation)


def message_ids_end_with_their_leader(patch: pytest.MonkeyPatch) -> None:
    """A new leader forgets all message ids."""
    elect = cluster.core.machine.machine.Machine._record_leader

    def forgetful(self: cluster.core.machine.machine.Machine, term: int, items: Any) -> Any:
        self.connection.execute("DELETE FROM message_ids")
        return elect(self, term, items)

    patch.setattr(cluster.core.machine.machine.Machine, "_record_leader", forgetful)


def retention_waits_for_nobody(patch: pytest.MonkeyPatch) -> None:
    """A rule removes events that a protected group has not read."""
    patch.setattr(pubsub.retention, "protected_groups", lambda connection: [])


def gaps_are_not_reported(patch: pytest.MonkeyPatch) -> None:
    """A reader behind retention continues without getting `Compacted`."""
    patch.setattr(
        cluster.core.node.node.Node, "compacted", lambda self, pattern, from_revision: None
    )


def a_replay_goes_to_all_groups(patch: pytest.MonkeyPatch) -> None:
    """A replayed event is delivered to every group."""

    def concerns(event: Any, group: str, pattern: Any) -> bool:
        return event.topic in ADDRESSED or bool(pattern.matches(event.topic))

    patch.setattr(pubsub.consumption, "is_for_group", concerns)


def a_redriven_dead_letter_stays(patch: pytest.MonkeyPatch) -> None:
    """A redriven dead letter stays in the list, and can be redriven again."""

    def keep(connection: Any, group_id: int, revision: int) -> bool:
        return True

    patch.setattr(pubsub.group_state.group_tables, "delete_dead_letter", keep)


def new_addresses_are_ignored(patch: pytest.MonkeyPatch) -> None:
    """The new address of a node that has moved is ignored."""
    patch.setattr(AddressBook, "find", lambda self, name, uid: [])


STATES = "the state of|the tables of|the states differ"
FOUND_LATER = f"{STATES}|acknowledged and is not in the log|not within 30 s|NotLinearizable"
STALE = "serves a read at|NotLinearizable"
HANDLERS = {"workloads": ("handlers",), "member_ttl_ms": 2_000}
TTL = {"workloads": ("ttl",)}
SET = {"faults": {"put_right": 1.0, "sleep": 1.0}, "fault_rate": 1.0, "membership_rate": 0.0}
LATE_CLOCKS = {**TTL, **SET, "clocks_off_ms": -28_800_000}
EARLY_CLOCKS = {**TTL, **SET, "clocks_off_ms": 3_000}
CUT = {"compact_entries": 20}
BUSY_CUT = {**CUT, "workloads": ("retained", "ring", "partitioned")}
COMPETING = {"workloads": ("competing",)}
PARTITIONED = {"workloads": ("partitioned",)}
# On slow disks, a reload often finds handled events that have no checkpoint yet.
RELOADS = {
    **HANDLERS, "faults": {"reload": 1.0}, "membership_rate": 0.0,
    "fsync_s": (0.01, 0.03), "think_s": 0.05,
}  # fmt: skip
ABSENCE = {**HANDLERS, "faults": {"absence": 1.0}}
LATER = {"workloads": ("later",)}
SCHEDULES = {"workloads": ("schedules",)}
RETAINED = {"workloads": ("retained",), "think_s": 0.05}
AGAIN = {"workloads": ("again",)}
DEPOSED = {
    "faults": {"isolate": 1.0, "freeze": 1.0}, "fault_rate": 2.0, "membership_rate": 0.0,
    "safety_s": 6.0, "think_s": 0.05, "write_share": 0.3,
}  # fmt: skip
MOVES = {"faults": {"move": 1.0}, "membership_rate": 0.0}

MUTANTS = [
    # acknowledge before the fsync
    Mutant(core(core_mutants.AnswersBeforeSync), "is not on its disk|its disk ends at"),
    Mutant(the_log_is_acknowledged_unwritten, FOUND_LATER),
    Mutant(a_sync_does_nothing, "has not synced"),
    # truncate matching entries; forget the vote; count the leader's copy early. A response from an
    # old term is lost with its connection here, so test_core_mutants.py plants that bug
    Mutant(core(core_mutants.NoTrimming), "drops the committed entry", pinned=CUT),
    Mutant(votes_are_forgotten, "is not on its disk|votes for|starts "),
    # counting the leader's copy early shows only if no other copy is needed
    Mutant(core(core_mutants.OwnCopyAtOnce), "it is on the disks of", nodes=1),
    Mutant(core(core_mutants.CommitsOldTerms), "commits .* of term"),
    Mutant(core(core_mutants.AnybodysVote), "votes for|both lead"),
    # serve a read too early
    Mutant(core(core_mutants.ReadsWithoutRounds), STALE, pinned=DEPOSED),
    Mutant(core(core_mutants.ServesBeforeItsTerm), STALE),
    Mutant(core(core_mutants.ReadsBeforeApplied), STALE),
    Mutant(reads_skip_the_quorum, STALE),
    # addresses
    Mutant(new_addresses_are_ignored, "not within 30 s", pinned=MOVES),
    # the state: events, retries, restarts
    Mutant(events_follow_the_change, FOUND_LATER),
    Mutant(retries_are_forgotten, "the log has a write twice|and is in the log at"),
    Mutant(a_snapshot_forgets_retries, STATES, pinned=BUSY_CUT),
    Mutant(an_entry_is_applied_again_after_a_restart, f"{STATES}| applied .* then "),
    Mutant(
        edit(
            "an_early_response_skips_the_retry_record",
            cluster.core.machine.machine.Machine.apply,
            "on_results(index, term, results)",
            "on_results(index, term, results); self._sessions._touched.clear()",
        ),
        STATES,
    ),
    Mutant(
        edit(
            "a_bulk_put_leaves_the_cache_stale", kv.put_each, "rows[key] = row_id,", "_ = row_id,"
        ),
        f"{STATES}|NotLinearizable",
    ),
    # time
    Mutant(keys_expire_by_the_leaders_clock, "ms were requested", pinned=LATE_CLOCKS),
    Mutant(a_clock_that_was_ahead_runs_back, "time went backwards", pinned=EARLY_CLOCKS),
    Mutant(the_clock_is_never_corrected, "the cluster's clock is right", pinned=LATE_CLOCKS),
    Mutant(sleep_ends_leases, "ms elapsed in", pinned=LATE_CLOCKS),
    Mutant(keys_expire_twice, "no expiring value", pinned=TTL),
    # readers and handlers
    Mutant(
        a_resumed_reader_misses_an_event, "saw revision", pinned={"workloads": ("subscribers",)}
    ),
    Mutant(cursors_pass_running_handlers, "never handled|no effect of", pinned=HANDLERS),
    Mutant(a_partition_is_skipped, "Handlers are done", pinned=HANDLERS),
    Mutant(
        generations_are_ignored,
        "which no owner checkpointed|all checkpoints were fenced",
        pinned=ABSENCE,
    ),
    Mutant(a_failed_event_counts_as_done, "never handled|no effect of", pinned=HANDLERS),
    Mutant(effects_leave_the_cursor_behind, "effects more than once|are done", pinned=HANDLERS),
    Mutant(a_reload_forgets_what_was_done, "handled again though", pinned=RELOADS),
    # batches
    Mutant(
        edit(
            "a_refused_batch_keeps_its_events", transactions.batch, "_may_be_rejected(items)", "0"
        ),
        "was refused and is in the log",
        pinned={"workloads": ("publishers",)},
    ),
    # consumer groups
    Mutant(a_partition_has_two_owners, "under the token of", pinned=PARTITIONED),
    Mutant(acks_are_lost, "which is done or must wait", pinned=COMPETING),
    Mutant(leases_do_not_end, "outlived its deadline", pinned=COMPETING),
    Mutant(any_token_settles, "refused settlements|the old token", pinned=COMPETING),
    Mutant(
        a_fetch_leaves_its_events_to_others,
        "has read|effects more than once",
        pinned=COMPETING,
    ),
    Mutant(keys_are_not_waited_for, "out of order|in two states", pinned=COMPETING),
    # delayed events, schedules, message ids, retention and replays
    Mutant(a_new_leader_hurries_delayed_events, "is in the log . times", pinned=LATER),
    Mutant(a_cancelled_event_comes, "cancelled, but published|listed times", pinned=LATER),
    Mutant(
        message_ids_end_with_their_leader,
        "returned .* and then|was acknowledged, but|is in the log . times",
        pinned=LATER,
    ),
    Mutant(
        edit("idempotency_keys_expire_at_once", run_and_record, " + key.window_ms", " - 1_000"),
        "acknowledged at .* and is in the log at|not in the log as it was submitted",
        pinned={"workloads": ("publishers",)},
    ),
    Mutant(a_slot_fires_for_every_leader, "fired again", pinned=SCHEDULES),
    Mutant(retention_waits_for_nobody, "the group's floor is", pinned=RETAINED),
    Mutant(gaps_are_not_reported, "a follower missed|a read from", pinned=RETAINED),
    Mutant(a_replay_goes_to_all_groups, "received", pinned=AGAIN),
    Mutant(a_redriven_dead_letter_stays, "was redriven twice|lost or doubled", pinned=AGAIN),
]
