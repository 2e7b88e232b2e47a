"""The replicated history of keys, and the revisions that etcd's clients see.

It serves etcd's watches, and reads at past revisions. `Recorder` adds a row for each put or delete
during apply, and `read` returns the changes for a watch.

Each change of a key is one event with its own *native* revision. etcd's clients see the *shared*
revision: the first one of the etcd transaction or the lease expiry that made the change. For other
changes the two are equal. Rows store native revisions, which `shared` translates in a query.

A row of the history has the value that its change replaced. The value that it wrote is in the row
that replaced it, or still in `kv`. There is no index by key: it would cost each put a random page.

The history is recorded while a member of the cluster has the etcd port. It is complete from its
*floor* (the compaction revision) to its *head* (the newest change), and the leader deletes older
rows in slices.

For example, an etcd transaction that puts `a` and `b` may get the native revisions 7 and 8. It adds
two rows with the shared revision 7, which hold the previous values of `a` and `b`.
"""

from typing import Any, Final, NamedTuple, Protocol

import apsw

from cluster.core.machine.key_history import keys
from cluster.core.machine.key_history.deferred import OLD_VALUE, SLICE_BYTES, DeferredValues
from tremula.limits.events import REPLACED_BYTES_MAX
from tremula.limits.keys import HISTORY_ROW_BYTES, INTEGER_MAX
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS key_history(
    revision INTEGER PRIMARY KEY,
    shared INTEGER NOT NULL,
    operation INTEGER NOT NULL,      -- the revision before its request: equal within a transaction
    steady_ms INTEGER NOT NULL,
    total_bytes INTEGER NOT NULL,    -- the running total of the sizes of rows
    key TEXT NOT NULL,
    lease INTEGER,                   -- of the new value, or 0; NULL if the key was deleted
    old_create INTEGER,              -- these are NULL if the key was created
    old_mod INTEGER,
    old_version INTEGER,
    old_lease INTEGER,
    old_value BLOB                   -- also NULL if it was erased, or not copied
) STRICT;
CREATE INDEX IF NOT EXISTS key_history_by_old ON key_history(old_mod) WHERE old_mod IS NOT NULL;
CREATE TABLE IF NOT EXISTS key_shared_revisions(
    revision INTEGER PRIMARY KEY,    -- of a put whose shared revision differs
    shared INTEGER NOT NULL
) STRICT;
CREATE TABLE IF NOT EXISTS key_history_bounds(
    id INTEGER PRIMARY KEY CHECK (id = 0),
    floor INTEGER NOT NULL,
    head_min INTEGER NOT NULL,       -- the head, until a key changes
    intact_from INTEGER NOT NULL
) STRICT;
CREATE TABLE IF NOT EXISTS etcd_members(
    node TEXT PRIMARY KEY,
    url TEXT NOT NULL,
    max_age_ms INTEGER NOT NULL,     -- of the history; the highest of all members applies
    max_bytes INTEGER NOT NULL
) STRICT;
CREATE TABLE IF NOT EXISTS etcd_alarms(
    member_id TEXT PRIMARY KEY       -- in decimal, because it has 64 bits without a sign
) STRICT;
"""

NEVER_COMPACTED: Final = -1  # the bounds of a history that reaches back to before any revision
NO_LEASE: Final = 0
DELETED: Final = None  # in the place of a change's lease
OFF: Final = Rejection(
    "etcd_off",
    "no member has announced an etcd port yet: set [etcd] listen, and upgrade all members",
)
_INSERT: Final = "INSERT INTO key_history VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
_BUFFERED_BYTES_MAX: Final = 1 << 20
_SMALL_VALUE_BYTES: Final = 1 << 10
_NO_ROW: Final = (None, None, None, None, None, None, None)


def shared(revision: str) -> str:
    """Return the SQL that translates a column with the native revision of a put."""
    lookup = f"SELECT s.shared FROM key_shared_revisions s WHERE s.revision = {revision}"
    return f"coalesce(({lookup}), {revision})"


def since(revision: str) -> str:
    """Return the SQL condition for the rows from a shared revision on, which uses the rowid."""
    return f"h.revision >= {revision} AND h.shared >= {revision}"


class Bounds(NamedTuple):
    """The revisions at which the keys can be read."""

    floor: int  # the revision of the last compaction, or NEVER_COMPACTED
    head: int  # the revision of the newest change of a key, which headers carry
    intact_from: int  # at most `floor`: the rows from here on are not deleted yet

    def problem(self, revision: int) -> Rejection | None:
        """Check that the keys can be read at a revision."""
        if revision > self.head:
            return Rejection("future_revision", f"the newest revision of keys is {self.head}")
        return compacted(self.floor) if revision < self.floor else None


class KeyValue(NamedTuple):
    """A key as etcd's clients see it."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int  # or NO_LEASE


class HistoryChange(NamedTuple):
    """A put or a delete."""

    revision: int
    key: bytes
    kv: KeyValue | None  # None for a delete
    prev: KeyValue | None
    operation: int  # equal for the changes of one request


def compacted(floor: int) -> Rejection:
    """Return the rejection for a revision that is no longer in the history."""
    return Rejection("revision_compacted", f"the key history is compacted up to revision {floor}")


def bounds(connection: apsw.Connection) -> Bounds | None:
    """Read the bounds, or return None if the history is off."""
    row = connection.execute(
        "SELECT floor, max(head_min,"
        " coalesce((SELECT shared FROM key_history ORDER BY revision DESC LIMIT 1), 0)),"
        " intact_from FROM key_history_bounds WHERE EXISTS (SELECT 1 FROM etcd_members)"
    ).get
    return None if row is None else Bounds(*row)


def restart(connection: apsw.Connection, revision: int) -> None:
    """Discard the history before `revision`, which becomes its floor and its head."""
    connection.execute("REPLACE INTO key_history_bounds VALUES(0, ?1, ?1, ?1)", (revision,))


class RecorderContext(Protocol):
    """The entry that is being applied, as the recorder uses it."""

    operation: int
    steady_ms: int
    copied_bytes: int
    deferred: DeferredValues


class Recorder:
    """Records the changes of keys, and writes those of an entry in one statement."""

    __slots__ = (
        "_connection", "_flushed_bytes", "_rows", "_total_bytes", "floor", "head", "intact_from",
        "shared",
    )  # fmt: skip

    def __init__(self, connection: apsw.Connection, stored: Bounds) -> None:
        self._connection = connection
        self.floor, self.head, self.intact_from = stored
        self.shared = 0  # the revision that the current changes share, if they do
        self._rows: list[tuple[Any, ...]] = []
        query = "SELECT total_bytes FROM key_history ORDER BY revision DESC LIMIT 1"
        self._total_bytes = self._flushed_bytes = connection.execute(query).get or 0

    @classmethod
    def load(cls, connection: apsw.Connection) -> Recorder | None:
        """Return a recorder for the stored state, or None if the history is off."""
        stored = bounds(connection)
        return None if stored is None else cls(connection, stored)

    @property
    def bounds(self) -> Bounds:
        return Bounds(self.floor, self.head, self.intact_from)

    def record(
        self, apply: RecorderContext, revision: int, key: str, lease: int | None, old: Any
    ) -> None:
        """Record a put or a delete. `old` is a `StoredRow` or None. Hot path."""
        self.head = head = self.shared or revision
        if head != revision and lease is not DELETED:
            insert = "INSERT INTO key_shared_revisions VALUES(?, ?)"
            self._connection.execute(insert, (revision, head))
        _, created, modified, version, _, old_lease, value = old or _NO_ROW
        size = len(value) if value else 0
        if value and size > _SMALL_VALUE_BYTES:
            apply.copied_bytes += size
            if apply.copied_bytes > REPLACED_BYTES_MAX and (modified or 0) < head:
                # Many small requests replace large values. Copying them all would stall the node,
                # so the history is compacted up to this change instead. A value that this
                # transaction wrote is needed, because its put stays readable.
                value, size, self.floor, self.intact_from = None, 0, head, head
                restart(self._connection, head)
            elif apply.copied_bytes > SLICE_BYTES:
                # Store the row without its value for now. deferred.py adds it before the commit.
                apply.deferred.by_revision[revision], value = value, None
        self._total_bytes = total = self._total_bytes + HISTORY_ROW_BYTES + len(key) + size
        self._rows.append(
            (revision, head, apply.operation, apply.steady_ms, total, key, lease, created, modified,
             version, old_lease, value)
        )  # fmt: skip
        if total - self._flushed_bytes > _BUFFERED_BYTES_MAX:
            self.flush()

    def flush(self) -> None:
        """Write the recorded changes, so that queries see them."""
        if self._rows:
            self._connection.executemany(_INSERT, self._rows)
            self._rows.clear()
            self._flushed_bytes = self._total_bytes


def changed_keys(connection: apsw.Connection, from_revision: int, limit: int) -> list[bytes]:
    """Return the keys of the first changes from a revision on, without reading values."""
    query = (
        f"SELECT CAST(key AS BLOB) FROM key_history h WHERE {since('?1')}"
        " ORDER BY revision LIMIT ?2"
    )
    return [key for (key,) in connection.execute(query, (from_revision, limit))]


def read(
    connection: apsw.Connection,
    from_revision: int,
    key: bytes = b"",
    end: bytes = keys.NO_END,
    rows_max: int = 500,
    bytes_max: int = 1 << 20,
    previous: bool = True,
) -> tuple[list[HistoryChange], int]:
    """Return the changes in a range from a revision on, and the revision at which to continue.

    It stops after `rows_max` changes of any key or at `bytes_max`, but never inside a request.
    `from_revision` must be at least `Bounds.intact_from`.
    """
    given = {**keys.bindings(key, end), "from": from_revision, "skip": rows_max - 1}
    # Find the end of the window without passing the rows of other keys to Python.
    window = f"SELECT revision, operation FROM key_history h WHERE {since(':from')}"
    last = connection.execute(f"{window} ORDER BY revision LIMIT 1 OFFSET :skip", given).get
    following = None
    if last is not None:
        following = connection.execute(
            "SELECT min(revision) FROM key_history WHERE revision > ? AND operation != ?", last
        ).get
    if following is None:
        stored = bounds(connection)
        following = max(from_revision, 0 if stored is None else stored.head + 1)
        given["before"] = INTEGER_MAX
    else:
        given["before"] = following
    changes: list[HistoryChange] = []
    cursor = connection.execute(_changes_query(keys.condition(key, end), previous), given)
    for revision, operation, name, lease, value, created, modified, version, *old in cursor:
        if bytes_max <= 0 and changes and operation != changes[-1].operation:
            cursor.close()
            return changes, revision
        old_lease, old_value = old
        new = prev = None
        if lease is not DELETED:
            new = KeyValue(name, value, created or revision, revision, (version or 0) + 1, lease)
        if old_value is not None:
            prev = KeyValue(name, old_value, created, modified, version, old_lease or 0)
        changes.append(HistoryChange(revision, name, new, prev, operation))
        bytes_max -= len(name) + len(value or b"") + len(old_value or b"")
    return changes, following


def _changes_query(in_range: str, previous: bool) -> str:
    return (
        "SELECT shared, operation, CAST(key AS BLOB), lease, iif(lease IS NULL, NULL, coalesce("
        f"(SELECT {OLD_VALUE} FROM key_history WHERE old_mod = h.revision),"
        " (SELECT value FROM kv WHERE kv.key = h.key AND mod_revision = h.revision), x'')),"
        f" {shared('old_create')}, {shared('old_mod')}, old_version, old_lease,"
        f" {OLD_VALUE if previous else 'NULL'} FROM key_history h"
        f" WHERE {since(':from')} AND revision < :before AND {in_range} ORDER BY revision"
    )
