"""Client sessions: the replicated record that makes a retried request apply once.

A client opens a session through Raft and numbers its requests. The results of the newest requests
are stored, one row per client and log entry. A request is in one of these cases:

    number                       outcome
    not seen, above the floor    new: it is applied
    seen, row still stored       the stored result is returned, and nothing is applied
    up to the floor, no row      rejected: whether it was applied is no longer known
    of an unknown session        rejected: the session has expired, with all its results

The floor is at least the highest number in the deleted rows, so every applied request is either
stored or at most the floor. In memory a session is a few integers that record which numbers were
seen. Results are read back only for an actual retry.

This module does not know what an operation does.
"""

from collections.abc import Callable
from typing import Any, Final

import apsw
import msgpack

from cluster.core.machine import session_messages
from tremula.limits.keys import (
    INTEGER_MAX,
    SESSION_BYTES_MAX,
    SESSION_GAPS_MAX,
    SESSION_IDLE_MS,
    SESSION_RESULT_BYTES_MAX,
    SESSION_RESULTS_MIN,
    SESSION_RESULTS_SLACK,
    SESSION_TOUCH_MS,
    SESSION_WINDOWS_MAX,
    SESSIONS_EXPIRED_MAX,
    SESSIONS_MAX,
)
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE sessions(
    client_id INTEGER PRIMARY KEY,
    touched_ms INTEGER NOT NULL,     -- on the elapsed clock; lags by at most SESSION_TOUCH_MS
    floor INTEGER NOT NULL           -- requests up to here are not remembered unless a row has them
) STRICT;
CREATE INDEX sessions_by_touch ON sessions(touched_ms);
CREATE TABLE session_results(
    client_id INTEGER NOT NULL,
    log_index INTEGER NOT NULL,
    first_seq INTEGER NOT NULL,      -- the lowest and the highest number in this row
    last_seq INTEGER NOT NULL,
    count INTEGER NOT NULL,
    results BLOB NOT NULL,           -- msgpack [[result, ...], [seq, ...] or nil if contiguous]
    PRIMARY KEY(client_id, log_index)
) STRICT, WITHOUT ROWID;
"""

OWNERS_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS session_owners(
    client_id INTEGER PRIMARY KEY,
    owner TEXT NOT NULL              -- the principal that opened it
) STRICT;
"""
OWNED_SINCE: Final = 5
"""The entry version from which a session belongs to the principal that opened it."""
OPERATORS_SHARE_SINCE: Final = 10
"""The entry version from which the operators of all members may use each other's sessions."""

NEW: Final = object()
"""The result of `lookup` for a request that must be applied."""

_REJECTION: Final = 1  # msgpack extension type of a remembered Rejection
FORGOTTEN: Final = Rejection(
    "result_forgotten", "the request was applied, but its result was too large to remember"
)
"""Stands for a result that is not stored. Its text is replicated, and cannot change."""


def _pack_special(value: Any) -> object:
    if isinstance(value, list):  # a subclass
        return list(value)
    if isinstance(value, Rejection):
        return msgpack.ExtType(_REJECTION, msgpack.packb(list(value)))
    raise TypeError(f"a result of type {type(value).__name__} cannot be remembered")


def _unpack_rejection(code: int, data: bytes) -> Rejection:
    assert code == _REJECTION, code
    return Rejection(*msgpack.unpackb(data))


class _Window:
    """The request numbers seen in one session, and the results that the current entry adds."""

    __slots__ = (
        "floor",
        "fresh_results",
        "fresh_seqs",
        "holes",
        "newest",
        "oldest_count",
        "owner",
        "size_bytes",
        "total",
        "touched_ms",
    )

    def __init__(self, touched_ms: int, floor: int, owner: str | None) -> None:
        self.owner = owner  # None: opened by an older entry, and usable by any caller
        self.touched_ms = touched_ms
        self.floor = floor
        self.newest = floor
        self.holes: list[tuple[int, int]] = []  # numbers above the floor that were skipped so far
        self.total = 0  # results remembered
        self.oldest_count = 0  # results in the oldest row
        self.size_bytes = 0
        self.fresh_seqs: list[int] = []
        self.fresh_results: list[Any] = []

    def mark_seen(self, seq: int) -> None:
        """Record that `seq` was seen. Numbers may arrive in any order."""
        if seq > self.newest:
            if seq > self.newest + 1:
                self.holes.append((self.newest + 1, seq - 1))
            self.newest = seq
            return
        for position, (first, last) in enumerate(self.holes):
            if first <= seq <= last:
                parts = [(first, seq - 1), (seq + 1, last)]
                self.holes[position : position + 1] = [part for part in parts if part[0] <= part[1]]
                return

    def is_new(self, seq: int) -> bool:
        """Check whether `seq` may be applied."""
        if seq > self.newest:
            return True
        return seq > self.floor and any(first <= seq <= last for first, last in self.holes)

    def add_row(self, count: int, size_bytes: int) -> None:
        """Account for a stored row of results."""
        self.oldest_count = self.oldest_count or count
        self.total += count
        self.size_bytes += size_bytes

    def raise_floor(self, floor: int) -> None:
        """Stop accepting numbers up to `floor`."""
        self.floor = max(self.floor, floor)
        self.holes = [(first, last) for first, last in self.holes if last > self.floor]


class Sessions:
    """The sessions of one state. `lookup` and `record_result` are on the hot path."""

    def __init__(
        self,
        connection: apsw.Connection,
        windows_max: int = SESSION_WINDOWS_MAX,
        aliases: Callable[[], set[str]] = set,
    ) -> None:
        """`aliases` returns the principals that count as one owner."""
        self._connection = connection
        self._aliases = aliases
        self._windows_max = windows_max
        self._execute: Callable[..., Any] = connection.execute
        self._cursor = connection.cursor()  # for `flush`; creating one each time is slower
        # strict_types: without it a Rejection would be packed as the tuple that it also is.
        packer = msgpack.Packer(default=_pack_special, strict_types=True)
        self._pack: Callable[[object], bytes] = packer.pack
        self._windows: dict[int, _Window] = {}
        self._touched: dict[int, _Window] = {}  # by the entry in progress
        self._has_messages = False  # whether its results have any for `session_messages`
        self.version = session_messages.SEPARATE_SINCE  # of the entry in progress
        self.count = int(self._execute("SELECT count(*) FROM sessions").get)

    def lookup(self, client_id: int, seq: int, actor: str | None) -> Any:
        """Return NEW, or the result to return instead of applying the request.

        A session is visible only to its owner.
        """
        window = self._touched.get(client_id) or self._touch(client_id)
        if window is None or (window.owner != actor and not self.may_use(window.owner, actor)):
            return Rejection("session_expired", f"there is no session {client_id}")
        if seq > window.newest or window.is_new(seq):
            return NEW
        return self._stored_result(client_id, seq, window)

    def may_use(self, owner: str | None, actor: str | None) -> bool:
        """Check whether an actor may use the sessions of an owner."""
        return owner in (None, actor) or {owner, actor} <= self._aliases()

    def record_result(self, client_id: int, seq: int, result: Any) -> None:
        """Record the result of a request for which `lookup` returned NEW."""
        window = self._touched.get(client_id)
        if window is None:
            return  # the request closed its own session
        if seq == window.newest + 1:
            window.newest = seq
        else:
            window.mark_seen(seq)
        window.fresh_seqs.append(seq)
        # An integer is always small, but the list of a batch or a transaction may be too large.
        window.fresh_results.append(result if result.__class__ is int else self._storable(result))

    def is_next_seq(self, client_id: int, seq: int, actor: str | None) -> bool:
        """Check that `seq` directly follows the newest number that the session has seen."""
        window = self._touched.get(client_id) or self._touch(client_id)
        return (
            window is not None
            and seq == window.newest + 1
            and (window.owner is None or window.owner == actor)
        )

    def has_gap_before(self, client_id: int, seq: int) -> bool:
        """Check whether a lower number than `seq` may still be applied. Call `lookup` first."""
        window = self._touched.get(client_id)
        if window is None:
            return False
        firsts = (max(first, window.floor + 1) for first, _ in window.holes)
        return any(first < seq and window.is_new(first) for first in (*firsts, window.newest + 1))

    def record_results(self, client_id: int, first_seq: int, results: list[Any]) -> None:
        """Record the results of consecutive requests, if `is_next_seq` accepted the first. Hot
        path."""
        window = self._touched[client_id]
        window.newest = first_seq + len(results) - 1
        window.fresh_seqs += range(first_seq, window.newest + 1)
        window.fresh_results += [
            result if result.__class__ is int else self._storable(result) for result in results
        ]

    def flush(self, log_index: int, elapsed_ms: int) -> None:
        """Store the results of the current entry. Called once at its end."""
        if not self._touched:
            return
        execute = self._cursor.execute
        for client_id, window in self._touched.items():
            if elapsed_ms - window.touched_ms >= SESSION_TOUCH_MS:
                window.touched_ms = elapsed_ms
                execute(
                    "UPDATE sessions SET touched_ms = ? WHERE client_id = ?",
                    (elapsed_ms, client_id),
                )
            seqs = window.fresh_seqs
            if not seqs:
                continue  # only retries
            first, last, count = seqs[0], seqs[-1], len(seqs)
            contiguous = last - first + 1 == count and seqs == list(range(first, last + 1))
            if not contiguous:
                first, last = min(seqs), max(seqs)
            if self._has_messages:
                session_messages.store(
                    self._connection, client_id, log_index, seqs, window.fresh_results
                )
            row = self._pack([window.fresh_results, None if contiguous else seqs])
            execute(
                "INSERT INTO session_results VALUES(?, ?, ?, ?, ?, ?)",
                (client_id, log_index, first, last, count, row),
            )
            window.add_row(count, len(row))
            window.fresh_seqs = []
            window.fresh_results = []
            # This depends only on stored data, so that a restarted node decides the same.
            if (
                window.total - window.oldest_count >= SESSION_RESULTS_MIN + SESSION_RESULTS_SLACK
                or window.size_bytes > SESSION_BYTES_MAX
            ):
                self._trim_results(client_id, window)
            if len(window.holes) > SESSION_GAPS_MAX:
                self._raise_floor(client_id, window, window.holes[-SESSION_GAPS_MAX - 1][1])
        self._touched.clear()
        self._has_messages = False

    def open(self, client_id: int, elapsed_ms: int, owner: str | None) -> int | Rejection:
        """Open a session under a number that was never used."""
        if self.count >= SESSIONS_MAX:
            return Rejection("limit_exceeded", f"at most {SESSIONS_MAX} client sessions")
        self._execute("INSERT INTO sessions VALUES(?, ?, 0)", (client_id, elapsed_ms))
        if owner is not None:
            self._execute("INSERT INTO session_owners VALUES(?, ?)", (client_id, owner))
        self.count += 1
        return client_id

    def owner(self, client_id: int) -> str | None:
        """Return the principal that opened a session, if it was recorded."""
        found = self._execute("SELECT owner FROM session_owners WHERE client_id = ?", (client_id,))
        owner = found.get
        return None if owner is None else str(owner)

    def transfer(self, owner: str, successor: str) -> None:
        """Give all sessions of one principal to another."""
        self._execute("UPDATE session_owners SET owner = ? WHERE owner = ?", (successor, owner))
        for window in (*self._windows.values(), *self._touched.values()):
            if window.owner == owner:
                window.owner = successor

    def close(self, client_id: int) -> bool:
        """Delete a session. Returns False if it does not exist."""
        self._windows.pop(client_id, None)
        self._touched.pop(client_id, None)
        execute = self._execute
        execute("DELETE FROM session_results WHERE client_id = ?", (client_id,))
        session_messages.delete(self._connection, client_id, INTEGER_MAX)
        execute("DELETE FROM session_owners WHERE client_id = ?", (client_id,))
        execute("DELETE FROM sessions WHERE client_id = ?", (client_id,))
        closed = self._connection.changes()
        self.count -= closed
        return closed > 0

    def expire(self, up_to_elapsed_ms: int) -> int:
        """Delete the sessions that had been idle too long at that time, and return how many."""
        rows = self._execute(
            "SELECT client_id FROM sessions WHERE touched_ms <= ?"
            " ORDER BY touched_ms, client_id LIMIT ?",
            (up_to_elapsed_ms - _lifetime_ms(), SESSIONS_EXPIRED_MAX),
        ).fetchall()
        # A session used in the current entry is not idle, although that is not stored yet.
        idle = [client_id for (client_id,) in rows if client_id not in self._touched]
        for client_id in idle:
            self.close(client_id)
        return len(idle)

    def rewrite(self, client_id: int, log_index: int, edit: Callable[[Any], Any]) -> bool:
        """Pass each result of a stored row through `edit`. Return whether one has changed."""
        where, key = "WHERE client_id = ? AND log_index = ?", (client_id, log_index)
        old = self._execute(f"SELECT results FROM session_results {where}", key).get
        results, seqs = _unpack_row(old)
        edited = [edit(result) for result in results]
        if edited == results:
            return False
        new = self._pack([edited, seqs])
        self._execute(f"UPDATE session_results SET results = ? {where}", (new, *key))
        if window := self._touched.get(client_id) or self._windows.get(client_id):
            window.size_bytes += len(new) - len(old)
        return True

    def separate_messages(self) -> None:
        """Move the messages of stored rejections to `session_messages`, as for new results."""
        query = "SELECT log_index, first_seq, results FROM session_results WHERE client_id = ?"
        for (client_id,) in self._execute("SELECT client_id FROM sessions").fetchall():
            for log_index, first, packed in self._execute(query, (client_id,)).fetchall():
                results, seqs = _unpack_row(packed)
                if any(map(session_messages.has_message, results)):
                    seqs = seqs or range(first, first + len(results))
                    session_messages.store(self._connection, client_id, log_index, seqs, results)
                    self.rewrite(client_id, log_index, session_messages.without_message)

    def _storable(self, result: Any) -> Any:
        """Return a result in a form whose stored size is the same in every release.

        A placeholder stands for one that is too large.
        """
        if self.version >= session_messages.SEPARATE_SINCE and session_messages.has_message(result):
            self._has_messages = True
            return result
        return FORGOTTEN if len(self._pack(result)) > SESSION_RESULT_BYTES_MAX else result

    def _touch(self, client_id: int) -> _Window | None:
        """Load the window of a session that the current entry uses for the first time."""
        # Reinsert it, so that the dictionary is ordered by last use.
        window = self._windows.pop(client_id, None) or self._load(client_id)
        if window is None:
            return None
        self._windows[client_id] = self._touched[client_id] = window
        if len(self._windows) > self._windows_max:
            del self._windows[next(iter(self._windows))]
        return window

    def _load(self, client_id: int) -> _Window | None:
        execute = self._execute
        session = execute(
            "SELECT touched_ms, floor FROM sessions WHERE client_id = ?", (client_id,)
        ).fetchone()
        if session is None:
            return None
        touched_ms, floor = session
        window = _Window(touched_ms, floor, self.owner(client_id))
        seen: list[tuple[int, int]] = []
        for first, last, count, results in execute(
            "SELECT first_seq, last_seq, count, results FROM session_results"
            " WHERE client_id = ? ORDER BY log_index",
            (client_id,),
        ):
            window.add_row(count, len(results))
            if last - first + 1 == count:
                seen.append((first, last))
            else:
                seen.extend((seq, seq) for seq in _unpack_row(results)[1])
        for first, last in sorted(seen):
            if first > window.newest + 1:
                window.holes.append((window.newest + 1, first - 1))
            window.newest = max(window.newest, last)
        return window

    def _stored_result(self, client_id: int, seq: int, window: _Window) -> Any:
        """Return the stored result of a request that was seen before."""
        if seq in window.fresh_seqs:
            return window.fresh_results[window.fresh_seqs.index(seq)]
        rows = self._execute(
            "SELECT log_index, first_seq, results FROM session_results"
            " WHERE client_id = ?1 AND first_seq <= ?2 AND last_seq >= ?2 ORDER BY log_index",
            (client_id, seq),
        ).fetchall()
        for log_index, first, packed in rows:
            results, seqs = _unpack_row(packed)
            if seqs is None or seq in seqs:
                result = results[seq - first if seqs is None else seqs.index(seq)]
                return session_messages.restore(self._connection, client_id, log_index, seq, result)
        return Rejection(
            "request_too_old",
            f"request {seq} of session {client_id} is too old: its result is no longer stored",
        )

    def _trim_results(self, client_id: int, window: _Window) -> None:
        """Delete the oldest rows until the limits hold. The newest row is always kept."""
        execute = self._execute
        rows = execute(
            "SELECT log_index, last_seq, count, length(results) FROM session_results"
            " WHERE client_id = ? ORDER BY log_index",
            (client_id,),
        )
        kept_from = floor = 0
        for log_index, last_seq, count, size_bytes in rows:
            window.oldest_count = count
            kept_from = log_index
            if window.total == count or (
                window.total - count < SESSION_RESULTS_MIN
                and window.size_bytes <= SESSION_BYTES_MAX
            ):
                break
            window.total -= count
            window.size_bytes -= size_bytes
            floor = max(floor, last_seq)
        execute(
            "DELETE FROM session_results WHERE client_id = ? AND log_index < ?",
            (client_id, kept_from),
        )
        session_messages.delete(self._connection, client_id, kept_from)
        self._raise_floor(client_id, window, floor)

    def _raise_floor(self, client_id: int, window: _Window, floor: int) -> None:
        """Reject from now on all numbers up to `floor` that have no stored result."""
        window.raise_floor(floor)
        self._execute(
            "UPDATE sessions SET floor = ? WHERE client_id = ?", (window.floor, client_id)
        )


def next_expiry(connection: apsw.Connection) -> int | None:
    """Return when the next idle session expires, on the elapsed clock."""
    touched_ms = connection.execute("SELECT min(touched_ms) FROM sessions").get
    return None if touched_ms is None else int(touched_ms) + _lifetime_ms()


def _lifetime_ms() -> int:
    # The last use may be up to SESSION_TOUCH_MS later than the stored one.
    return SESSION_IDLE_MS + SESSION_TOUCH_MS


def _unpack_row(packed: bytes) -> Any:
    return msgpack.unpackb(packed, ext_hook=_unpack_rejection)
