"""The context that operations use while an entry is applied.

Every operation gets the machine's one `ApplyContext` as its first argument, `apply`. The base class
(pubsub/apply.py) has the database connection, the entry's clocks and version, and `emit` for
events. This class adds what the other parts of the state machine need:

- a cache of recently used keys;
- the client sessions, and who pays for the current operation under a quota;
- the *key history*, which records replaced values while any member serves etcd's API;
- the changes of keys that must still be sent to hooks on keys (key_events.py);
- the *gate*, which veto rules install to check each operation before it runs.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import apsw

from cluster.core.machine.access import quota_table
from cluster.core.machine.key_history.deferred import DeferredValues
from cluster.core.machine.key_history.history import Recorder, restart
from cluster.core.machine.sessions import Sessions
from hooks import capture, routing
from hooks.replicated import failing_keys, handler_groups, key_feeds, settings
from hooks.replicated.reports import AUDITED_SINCE
from pubsub import cap_sweep
from pubsub.apply import Apply, Run
from pubsub.consumer_groups import sleeping
from pubsub.wall_clock import correction_at
from tremula.events.event import AUDIT_CHANGED, Meta
from tremula.events.key_changes import KeyChange
from tremula.limits.keys import QUOTA_OVERHEAD_BYTES
from tremula.values.rejection import Rejection

_ABSENT_KEY_CHARS_MAX: Final = 256
_HISTORY_COUNTED_SINCE: Final = 14  # entry version
ROWS_MAX: Final = 16_384
ROW_VALUE_BYTES_MAX: Final = 1024
"""The limits of the cache of recently used keys: at most 20 MiB."""

StoredRow = tuple[int, int, int, int, int | None, int | None, bytes]
"""A plain tuple, because each put makes one. These are its positions:"""
ROW_ID: Final = 0
CREATE_REVISION: Final = 1
MOD_REVISION: Final = 2
KEY_VERSION: Final = 3
EXPIRES_MS: Final = 4
LEASE: Final = 5
VALUE: Final = 6

Admitted = tuple[str, Any, Callable[[], None] | None]
"""The operation to apply, its arguments, and what to do first unless the request is a retry."""
Gate = Callable[["ApplyContext", str, list[Any]], Admitted | Rejection]
"""Checks and unwraps each operation. Its rejection is not remembered, so a retry may pass."""


class FeatureStates(dict[type, object]):
    """The features' in-memory state: one instance of each class, created on first use.

    It is not replicated or rolled back, and it is lost when a snapshot replaces the machine.
    """

    def __missing__(self, kind: type) -> object:
        return self.setdefault(kind, kind())

    if TYPE_CHECKING:

        def __getitem__[State](self, kind: type[State]) -> State: ...


class ApplyContext(Apply):
    """`Apply` with a reusable cursor and a cache of recently used keys.

    Reusing the cursor saves a fifth of the cost of a small statement. A result that is still being
    iterated needs `connection.execute`, which creates its own cursor.
    """

    __slots__ = (
        "absent_keys",
        "alarms",
        "capture",
        "compared_keys",
        "deferred",
        "execute",
        "gate",
        "history",
        "is_prepaid",
        "is_published",
        "is_result_needed",
        "key_changes",
        "key_event_bytes",
        "last_check",
        "members",
        "next_client_id",
        "operation",
        "own_leases_only",
        "payer",
        "quotas",
        "rows",
        "run_request",
        "sessions",
        "states",
        "term",
        "undo",
    )  # fmt: skip

    def __init__(
        self, connection: apsw.Connection, run_request: Run, run_effect: Run, sessions: Sessions
    ) -> None:
        super().__init__(connection, run_effect)
        self.run_request = run_request  # applies any operation, as if the client had sent it
        self.members: list[list[str]] = []  # the machine stores these, and `next_client_id`
        self.next_client_id = 0
        self.sessions = sessions
        self.execute: Callable[..., Any] = connection.cursor().execute
        self.rows: dict[str, StoredRow] = {}
        self.absent_keys: set[str] = set()  # known to have no row; a cache like `rows`
        self.is_result_needed = True  # the result of the current operation is returned to a client
        self.own_leases_only = False  # the actor of the current operation lacks `leases.manage`
        self.correction = correction_at(connection)
        # How much of each value the log keeps; None means all of it.
        self.capture: capture.Rules | None = capture.load(connection)
        # Which system topics reach subscribers; None means all.
        self.is_published = routing.topic_filter(settings.publish_topics(connection))
        self.gate: Gate | None = None
        self.states = FeatureStates()
        self.undo: list[Callable[[], object]] | None = None  # None outside of `atomically`
        self.history = Recorder.load(connection)  # None while no member needs it
        self.deferred = DeferredValues(connection)
        # The member ids for which etcd's NOSPACE alarm is set. Any alarm counts as a full disk.
        self.alarms: list[int] = []
        self.reload_alarms()
        self.term = 0  # of the entry
        self.operation = 0  # the revision before the current request
        self.compared_keys: set[str] = set()  # by the transaction that is being applied
        # The meta and the reads of the last `kv.check`, for indexed_records.py.
        self.last_check: tuple[Meta | None, list[Any]] = (None, [])
        self.quotas = quota_table.principals(connection)  # the principals that have one
        self.payer: str | None = None  # whose quota pays for the operations inside the current one
        self.is_prepaid = False  # the outer operation's charge covers the inner ones
        sleeping.index_patterns(self)
        # `(key, change, meta, writer)` for each change that key_events.py has yet to emit.
        self.key_changes: list[tuple[str, KeyChange, Meta | None, str | None]] = []
        self.key_event_bytes = 0  # the values that this entry has copied into those events
        # The key prefixes that hooks on keys follow.
        self.fed_prefixes = tuple({feed.prefix for feed in key_feeds.load_all(connection)})
        self.events_removed = failing_keys.hold_unread
        self.stops_writers = handler_groups.stops_writers
        self.full_for = cap_sweep.full_for(connection)

    @property
    def actor(self) -> str | None:
        """The principal of the current operation."""
        return self.meta[0] if self.meta else None

    @property
    def is_metered(self) -> bool:
        """Whether a quota applies to the current operation."""
        return self.payer is not None or self.actor in self.quotas

    def charge(self, actor: str | None, writes: int, size: int) -> bool:
        """Charge writes to an actor's quota. Return False, and charge nothing, if they exceed
        it."""
        account = quota_table.find(self.connection, actor or "", self.wall_ms)
        if account is None:
            return True
        size += writes * QUOTA_OVERHEAD_BYTES
        if fits := account.refusal(size) is None:
            quota_table.charge(self.connection, account, size)
        return fits

    def audit(self, request: str, name: Any, result: Any) -> None:
        """Emit the audit event for an administrative change.

        Effects of handlers and operations that wrote nothing are not audited.
        """
        if self.version < AUDITED_SINCE:
            return
        if self.is_result_needed and result.__class__ is not Rejection:
            data = (None, request, name if isinstance(name, str) else None)
            self.emit(AUDIT_CHANGED, None, data, self.meta)

    def reject_non_member(self, node: Any) -> Rejection | None:
        """Reject a declaration from a removed node, because nothing would clean it up later."""
        if not self.members or any(member[0] == node for member in self.members):
            return None
        return Rejection("unknown_member", "the node is not a member of the cluster")

    def cache_row(self, key: str, row: StoredRow) -> None:
        """Cache the new row of `key`. Hot path."""
        rows = self.rows
        if len(row[VALUE]) > ROW_VALUE_BYTES_MAX:
            rows.pop(key, None)
            return
        if len(rows) >= ROWS_MAX:
            rows.clear()  # evicting only the oldest would cost each put a search
        rows[key] = row

    def cache_absence(self, key: str) -> None:
        """Remember that a key has no row, because a transaction often creates it next. Hot path."""
        if len(self.absent_keys) >= ROWS_MAX:
            self.absent_keys.clear()
        if len(key) <= _ABSENT_KEY_CHARS_MAX:
            self.absent_keys.add(key)

    def count_written_rows(self) -> int:
        """Return the connection's count of changes, to see later whether an operation has written.

        The buffered history belongs to earlier operations, so it is written first.
        """
        if self.history is not None and self.version >= _HISTORY_COUNTED_SINCE:
            self.history.flush()
        return self.connection.total_changes()

    def reload_history(self) -> None:
        """Write the recorded changes of keys, and read the history's bounds again."""
        if self.history is not None:
            self.history.flush()
        self.history = Recorder.load(self.connection)

    def release_history(self, node: str) -> None:
        """Record that a member no longer needs the key history. Without the last one, the history
        is off and is deleted, and so are the alarms, which only those members can clear."""
        self.execute("DELETE FROM etcd_members WHERE node = ?", (node,))
        if self.connection.changes():
            self.reload_history()
            if self.history is None:
                restart(self.connection, self.revision + 1)
                self.execute("DELETE FROM etcd_alarms")
                self.reload_alarms()

    def reload_alarms(self) -> None:
        """Read the alarms again, into the same list."""
        rows = self.connection.execute("SELECT member_id FROM etcd_alarms")
        self.alarms[:] = sorted(int(member_id) for (member_id,) in rows)

    def on_rollback(self, undo: Callable[[], object]) -> None:
        """Call `undo` if a savepoint around the current operation is rolled back."""
        if self.undo is not None:
            self.undo.append(undo)

    def atomically(self, steps: Callable[[], Any]) -> Any:
        """Run `steps` under a savepoint, and undo them if they return a Rejection.

        A rollback also clears the cache of keys, and drops the changes that `steps` recorded.
        """
        if self.history is not None:
            self.history.flush()
        deferred = self.deferred.by_revision
        outer = self.undo
        undo = self.undo = []
        result = super().atomically(steps)
        self.undo = outer
        if result.__class__ is Rejection:
            for each in reversed(undo):
                each()
            self.deferred.roll_back(deferred, self.revision)
            self.rows.clear()
            self.absent_keys.clear()
            while self.key_changes and self.key_changes[-1][1].revision > self.revision:
                self.key_changes.pop()
            self.history = self.history and Recorder.load(self.connection)
        elif outer is not None:
            outer += undo
        return result
