"""The context that this package's operations use while an entry is applied."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

import apsw

from cluster.access import quota_table
from cluster.etcd.deferred import DeferredValues
from cluster.etcd.history import Recorder
from cluster.machine.sessions import Sessions
from hooks import capture
from hooks.vetoes import state as veto_state
from pubsub.apply import Apply, Run
from pubsub.consumer_groups import sleeping
from pubsub.wall_clock import correction_at
from tremula.limits.keys import QUOTA_OVERHEAD_BYTES
from tremula.values.rejection import Rejection

ROWS_MAX: Final = 16_384
ROW_VALUE_BYTES_MAX: Final = 1024
"""The limits of the cache of recently used keys: at most 20 MiB."""
CHANGED_CONTENDERS_MAX: Final = 16_384  # beyond this, all waiters are checked

StoredRow = tuple[int, int, int, int, int | None, int | None, bytes]
"""`(id, create_revision, mod_revision, version, expires_ms, lease, value)`."""


class Entry(Apply):
    """`Apply` with a reusable cursor and a cache of recently used keys.

    Reusing the cursor saves a fifth of the cost of a small statement. A result that is still being
    iterated needs `connection.execute`, which creates its own cursor.
    """

    __slots__ = (
        "alarms", "broken_locks", "capture", "changed_contenders", "deferred", "execute", "history",
        "is_prepaid", "is_result_needed", "operation", "own_leases_only", "payer", "quotas", "rows",
        "sessions", "term", "vetoes",
    )  # fmt: skip

    def __init__(self, connection: apsw.Connection, run: Run, sessions: Sessions) -> None:
        super().__init__(connection, run)
        self.sessions = sessions
        self.execute: Callable[..., Any] = connection.cursor().execute
        self.rows: dict[str, StoredRow] = {}
        # The tokens of lock contenders whose state has changed. Not replicated; the port drains it.
        self.changed_contenders: deque[int] = deque(maxlen=CHANGED_CONTENDERS_MAX)
        # The locks last taken from a holder, each with its elapsed time. Not replicated.
        self.broken_locks: deque[tuple[str, int]] = deque(maxlen=CHANGED_CONTENDERS_MAX)
        self.is_result_needed = True  # the result of the current operation is returned to a client
        self.own_leases_only = False  # the actor of the current operation lacks `leases.manage`
        self.correction = correction_at(connection)
        # How much of each value the log keeps; None means all of it.
        self.capture: capture.Rules | None = capture.load(connection)
        # The veto rules that requests must have passed; None if there has never been a rule.
        self.vetoes: veto_state.ActiveRules | None = veto_state.load(connection)
        self.history = Recorder.load(connection)  # None while no member has the etcd port
        self.deferred = DeferredValues(connection)
        self.alarms: list[int] = []  # the member ids of cluster/etcd/alarms.py
        self.reload_alarms()
        self.term = 0  # of the entry
        self.operation = 0  # the revision before the current request
        self.quotas = quota_table.principals(connection)  # the principals that have one
        self.payer: str | None = None  # pays for the operations inside the current one,
        self.is_prepaid = False  # and has been charged for them
        sleeping.index_patterns(self)

    @property
    def actor(self) -> str | None:
        """The principal of the current operation."""
        return self.meta[0] if self.meta else None

    @property
    def is_metered(self) -> bool:
        """Whether a quota applies to the current operation."""
        return self.payer is not None or self.actor in self.quotas

    def charge(self, actor: str | None, writes: int, size: int) -> bool:
        """See `Apply.charge`."""
        account = quota_table.find(self.connection, actor or "", self.wall_ms)
        if account is None:
            return True
        size += writes * QUOTA_OVERHEAD_BYTES
        if fits := account.refusal(size) is None:
            quota_table.charge(self.connection, account, size)
        return fits

    def cache_row(self, key: str, row: StoredRow) -> None:
        """Cache the new row of `key`. Hot path."""
        rows = self.rows
        if len(row[6]) > ROW_VALUE_BYTES_MAX:
            rows.pop(key, None)
            return
        if len(rows) >= ROWS_MAX:
            rows.clear()  # evicting only the oldest would cost each put a search
        rows[key] = row

    def reload_history(self) -> None:
        """Write the recorded changes of keys, and read the history's bounds again."""
        if self.history is not None:
            self.history.flush()
        self.history = Recorder.load(self.connection)

    def reload_alarms(self) -> None:
        """Read the alarms again, into the same list."""
        rows = self.connection.execute("SELECT member_id FROM etcd_alarms")
        self.alarms[:] = sorted(int(member_id) for (member_id,) in rows)

    def atomically(self, steps: Callable[[], Any]) -> Any:
        """See `Apply.atomically`. A rollback also clears the cache and the recorded changes."""
        if self.history is not None:
            self.history.flush()
        deferred = self.deferred.by_revision
        result = super().atomically(steps)
        if result.__class__ is Rejection:
            self.deferred.roll_back(deferred, self.revision)
            self.rows.clear()
            self.history = self.history and Recorder.load(self.connection)
        return result
