"""Apply log entries to a state machine as the engine does, and inspect the result."""

from functools import cache
from pathlib import Path
from typing import Any

import apsw
import msgpack

from cluster.core.machine import operations, state
from cluster.core.machine.machine import Machine
from cluster.core.machine.operations import MEMBERSHIP, NO_OP, REGULAR
from cluster.core.machine.results import Applied
from pubsub import log
from tremula.events.event import Event

TABLES = (
    "kv",
    "sessions",
    "session_results",
    "event_batches",
    "group_state",
    "consumer_groups",
    "group_sessions",
    "group_members",
    "group_partitions",
    "group_completions",
    "dead_letters",
    "entry_format",
    "ancestors",
    "topic_tails",
    "message_ids",
    "delayed_events",
    "delayed_totals",
    "delayed_times",
    "clock_corrections",
    "group_settings",
    "group_pauses",
    "group_holds",
    "group_moves",
    "group_changes",
    "group_sleepers",
    "sleeper_patterns",
    "group_leavers",
    "group_losses",
    "group_gaps",
    "group_prior_gaps",
    "group_job_failures",
    "group_inheritances",
    "group_sources",
    "group_starts",
    "competing_groups",
    "competing_leases",
    "competing_waiting",
    "competing_keys",
    "dead_letter_events",
    "dead_letter_bytes",
    "failed_changes",
    "first_failures",
    "worker_losses",
    "key_loops",
    "loops",
    "loop_writes",
    "key_feeds",
    "held_keys",
    "key_feed_details",
    "key_retries",
    "key_reservations",
    "reservations",
    "contenders",
    "conflict_queues",
    "removed_groups",
    "replays",
    "replay_state",
    "retention_rules",
    "retention_trims",
    "retention_losers",
    "capture_rules",
    "capture_origin",
    "node_reports",
    "node_health",
    "hook_state",
    "hooks",
    "hook_nodes",
    "hook_members",
    "hook_enablings",
    "hook_renames",
    "hook_former_jobs",
    "worker_hooks",
    "hook_settings",
    "hook_node_settings",
    "failing_handlers",
    "schedules",
    "schedule_files",
    "job_queues",
    "jobs",
    "job_contents",
    "job_summaries",
    "job_ready_times",
    "job_tags",
    "job_turns",
    "job_backoffs",
    "job_workers",
    "job_overlaps",
    "job_suspicions",
    "job_retention",
    "job_budget",
    "job_trimmed_counts",
    "workflow_ignored_starts",
    "job_definitions",
    "job_backfills",
    "job_schedules",
    "job_overrides",
    "job_buckets",
    "job_deadlines",
    "job_debounces",
    "job_rates",
    "job_notes",
    "job_failures",
    "job_outputs",
    "job_epochs",
    "job_output_tail",
    "reply_waits",
    "reply_totals",
    "calls",
    "call_totals",
    "timers",
    "timer_owners",
    "dead_letter_timers",
    "access_state",
    "access_tokens",
    "access_roles",
    "access_certificate_role",
    "access_revocations",
    "access_tickets",
    "access_quotas",
    "endpoints",
    "webhook_owners",
    "deliveries",
    "authors",
    "lock_contenders",
    "leases",
    "lease_keys",
    "lease_totals",
    "erasures",
    "erasure_marks",
    "erasure_purges",
    "kept_values",
    "key_history",
    "key_shared_revisions",
    "key_history_bounds",
    "etcd_members",
    "etcd_alarms",
    "idempotency_keys",
    "idempotency_usage",
    "workflow_runs",
    "workflow_entries",
    "workflow_waits",
    "workflow_matches",
    "workflow_signals",
    "workflow_children",
    "workflow_tasks",
    "workflow_entry_details",
    "workflow_run_details",
    "workflow_calls",
    "workflow_clean_stops",
    "workflow_cleanups",
    "workflow_cleanup_rules",
)

CHANGED = "hooks.audit.changed"
Entry = tuple[int, int, bytes]


@cache
def _empty_state() -> apsw.Connection:
    return state.open_state(state.MEMORY)


def _new_state() -> apsw.Connection:
    """Copy an empty state in memory, which is several times faster than creating its tables."""
    connection = state.connect(state.MEMORY)
    connection.pragma("page_size", state.PAGE_BYTES)
    with connection.backup("main", _empty_state(), "main") as copy:
        copy.step()
    return connection


class Driver:
    """A state machine, its leader's clocks, and all entries applied so far.

    With `commits_each`, every entry is committed. Otherwise the test decides when to commit.
    """

    def __init__(
        self,
        path: str | Path = ":memory:",
        *,
        commits_each: bool = True,
        version: int = operations.VERSION,
    ) -> None:
        self.version = version  # of the entries that contain operations
        self.commits_each = commits_each
        self.path = path
        self.machine = Machine(_new_state() if path == state.MEMORY else state.open_state(path))
        self.wall_ms = 1_000_000
        self.elapsed_ms = 1_000
        self.term = 1
        self.entries: list[Entry] = []

    @property
    def connection(self) -> apsw.Connection:
        return self.machine.connection

    def apply(self, command: bytes) -> Applied:
        """Apply one command as the next entry."""
        entry = (self.machine.applied_index + 1, self.term, command)
        self.entries.append(entry)
        applied = self.machine.apply(*entry)
        if self.commits_each:
            self.machine.commit()
        return applied

    def entry(self, *payloads: bytes) -> Applied:
        """Apply packed operations as one entry."""
        body = operations.seal(payloads, self.wall_ms, self.elapsed_ms, self.version)
        return self.apply(bytes((REGULAR,)) + body)

    def digest_after(self, *payloads: bytes) -> bytes:
        """Apply one more entry and return the state's digest."""
        self.entry(*payloads)
        return self.machine.digest

    def do(self, name: str, *args: Any, client: int = 0, seq: int = 0, **meta: Any) -> Any:
        """Apply one operation as one entry; returns its result."""
        applied = self.entry(operations.pack(client, seq, name, args, **meta))
        assert len(applied.results) == 1
        return applied.results[0]

    def no_op(self, *items: Any) -> Applied:
        """Apply the first entry of a term."""
        return self.apply(bytes((NO_OP,)) + self._stamped(items))

    def membership(self, *items: Any) -> Applied:
        """Apply a membership change."""
        return self.apply(bytes((MEMBERSHIP,)) + self._stamped(items))

    def reopen(self) -> None:
        """Simulate a restart: load the state from the file and discard what is in memory."""
        self.connection.close()
        self.machine = Machine(state.open_state(self.path))

    def events(self, from_revision: int = 1) -> list[Event]:
        """Return all events from a revision on, except audit events."""
        return [event for event in self.log(from_revision) if event.topic != CHANGED]

    def audit_changes(self) -> list[tuple[str | None, str, str | None]]:
        """Return the actor, action and target of each audit event."""
        changes = [event for event in self.log() if event.topic == CHANGED]
        return [(event.actor, event.data[1], event.data[2]) for event in changes]

    def log(self, from_revision: int = 1) -> list[Event]:
        """Return all events from a revision on."""
        found = log.read(self.connection, from_revision, 1_000_000, 1 << 30)
        assert isinstance(found, list)
        return found

    def rows(self) -> dict[str, list[Any]]:
        """Return all rows that entries wrote, by table, except `meta`."""
        return dump(self.connection)

    def _stamped(self, items: tuple[Any, ...]) -> bytes:
        return bytes(msgpack.packb([self.version, self.wall_ms, self.elapsed_ms, *items]))


def dump(connection: apsw.Connection) -> dict[str, list[Any]]:
    """Return all rows of the tables that entries write."""
    return {
        table: sorted(connection.execute(f"SELECT * FROM {table}").fetchall(), key=repr)
        for table in TABLES
    }


def put(key: str, value: bytes = b"v", *rest: Any, client: int = 0, seq: int = 0) -> bytes:
    """Pack a put operation."""
    return operations.pack(client, seq, "put", [key, value, *rest])
