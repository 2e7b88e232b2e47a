"""`etcd.txn`: etcd's Put, DeleteRange and Txn. Its shape is described in `items.py`.

All compares, nested ones too, are decided before the first write, and reads see earlier writes.
Each change is an ordinary event, and all of them share one revision in the key history.

A transaction runs during apply, so it must be short. It has a budget of *steps* for the rows that
it scans, returns and deletes, and is rejected if it exceeds that. Each operation's result begins
with the newest revision of the keys (`head`), as etcd's response header does.
"""

from functools import partial
from math import inf
from typing import Any, Final, cast

from cluster.core.machine import compared_values, kv, kv_table
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.key_history import history, keys
from cluster.features.etcd import items, kept_values, ranges
from cluster.features.etcd.items import DELETE, PUT, RANGE, TXN
from cluster.features.leases import table as leases
from cluster.features.locks import queue as locks
from tremula.limits.keys import (
    ETCD_DELETED_KEYS_MAX,
    ETCD_ENTRY_EVENT_BYTES_MAX,
    ETCD_TXN_BYTES_MAX,
    INTEGER_MAX,
    TXN_RESULT_BYTES_MAX,
    TXN_ROWS_MAX,
)
from tremula.values.rejection import Rejection

# A step is about a microsecond.
_PASSED_STEPS: Final = 3  # a row that a compare or a range scans
_RETURNED_STEPS: Final = 8
_DELETED_STEPS: Final = 8  # plus one for every 32 bytes of its key, and up to 8 for its value
_LEASED_STEPS: Final = 16
# A deleted key that holds a lock or waits for one, which may hand the lock over.
_CONTENDER_STEPS: Final = 80
_STEPS_MAX: Final = ETCD_DELETED_KEYS_MAX * _DELETED_STEPS
_TOO_COSTLY: Final = Rejection(
    "limit_exceeded",
    "etcd.txn: it compares, reads or deletes too many keys or bytes; use smaller ranges",
)
_NOTHING_TO_KEEP: Final = Rejection("key_not_found", "put: there is no value or lease to keep")
_ENTRY_IS_FULL: Final = Rejection("try_again", "its log entry has too many large events: try again")


class _Rejected(Exception):
    """Ends the transaction with the Rejection in its argument. It never leaves this module."""


def txn(
    apply: ApplyContext, compares: Any, success: Any, failure: Any = None
) -> list[Any] | Rejection:
    """Apply `etcd.txn`, and return `[revision, term, succeeded, results]`. Hot path."""
    failure = [] if failure is None else failure
    if problem := items.problem(compares, success, failure, apply.version):
        return problem
    if apply.history is None:
        return history.OFF
    run = partial(_Transaction(apply, apply.history).run, compares, success, failure)
    due_ms = kv_table.next_expiry(apply.connection)
    if due_ms is not None and due_ms <= apply.steady_ms:
        return apply.atomically(partial(run, has_expired_keys=True))  # type: ignore[no-any-return]
    # A single operation is checked before it writes, and needs no savepoint.
    if len(success) < 2 and len(failure) < 2 and all(item[0] != TXN for item in success + failure):
        return run()
    return apply.atomically(run)  # type: ignore[no-any-return]


class _Transaction:
    """One valid transaction, with its remaining budgets."""

    __slots__ = ("_apply", "_has_room", "_history", "_result_bytes", "_steps")

    def __init__(self, apply: ApplyContext, recorder: history.Recorder) -> None:
        self._apply = apply
        self._history = recorder
        self._has_room = False
        self._steps = _STEPS_MAX
        self._result_bytes = TXN_RESULT_BYTES_MAX

    def run(self, *branches: list[Any], has_expired_keys: bool = False) -> list[Any] | Rejection:
        """Decide the compares, check the chosen operations, and apply them."""
        apply, recorder = self._apply, self._history
        if has_expired_keys:  # a put would otherwise change its key twice
            puts = (part for kind, part in items.parts(list(branches)) if kind == PUT)
            kv.delete_expired(apply, (part[items.KEY].decode() for part in puts))
        try:
            leaves: list[list[Any]] = []
            path = self._choose(branches, leaves)
            for leaf in leaves:
                if leaf[items.KIND] == PUT:
                    self._check_put(leaf, is_alone=len(leaves) == 1)
            for leaf in leaves:
                if leaf[items.KIND] == RANGE:
                    self._options(leaf[items.OPTIONS])
            recorder.shared = apply.revision + 1
            head, *result = self._run_branch(*path)
            return [head, apply.term, *result]
        except _Rejected as rejected:
            return rejected.args[0]  # type: ignore[no-any-return]
        finally:
            recorder.shared = 0

    def _choose(self, branches: Any, leaves: list[list[Any]]) -> tuple[bool, list[Any]]:
        """Return whether the compares hold, and the chosen branch with nested ones decided.

        Each put, delete and range that will run is also appended to `leaves`.
        """
        compares, success, failure = branches
        succeeded = not compares or all(self._holds(*compare) for compare in compares)
        chosen = []
        for item in success if succeeded else failure:
            if item[0] == TXN:
                chosen.append((TXN, *self._choose(item[1:], leaves)))
            else:
                chosen.append(item)
                leaves.append(item)
        return succeeded, chosen

    def _run_branch(self, succeeded: bool, chosen: list[Any]) -> list[Any]:
        results = [_RUN[name](self, *args) for name, *args in chosen]
        return [self._history.head, succeeded, results]

    def _holds(self, key: bytes, end: bytes, target: str, operator: str, operand: Any) -> bool:
        """Compare every key of a range. A missing key has no value, and zero for the rest."""
        connection = self._apply.connection
        if end:
            self._charge_range(key, end, 0)
        if target == "value":
            self._spend(0, ranges.value_bytes(connection, key, end))
            if operand.__class__ is list:
                return self._digest_holds(key, end, operator, operand[0])
        elif operand > INTEGER_MAX:
            operand = inf  # SQLite has no such integer
        holds = connection.execute(
            f"SELECT min({ranges.COLUMNS[target]} {operator} :operand) FROM kv"
            f" WHERE {keys.condition(key, end)}",
            {**keys.bindings(key, end), "operand": operand},
        ).get
        if holds is None:
            holds = target != "value" and items.OPERATORS[operator](0, operand)
        return bool(holds)

    def _digest_holds(self, key: bytes, end: bytes, operator: str, digest: bytes) -> bool:
        """Compare values with a digest, which a node has put in place of the client's operand."""
        rows: Any = self._apply.connection.execute(
            f"SELECT value FROM kv WHERE {keys.condition(key, end)}", keys.bindings(key, end)
        )
        found = [compared_values.digest(value) for (value,) in rows]
        return bool(found) and all(items.OPERATORS[operator](each, digest) for each in found)

    def _check_put(self, put: list[Any], is_alone: bool) -> None:
        """Check what etcd checks before any write. `kv.store` suffices for a single plain put."""
        _, key, value, lease, _ = put
        apply = self._apply
        needs_key = value is None or lease is None
        if needs_key and kv_table.get_revisions(apply, key.decode(), 0) is None:
            raise _Rejected(_NOTHING_TO_KEEP)
        if lease is not None and lease < 0:
            raise _Rejected(Rejection("unknown_lease", "put: no lease has a negative id"))
        if not is_alone:
            if lease and leases.find_usable(apply, lease) is None:
                raise _Rejected(leases.unknown(lease))
            copies = 1 if value else 2  # a put without a value may write the stored one again
            self._spend(0, ranges.value_bytes(apply.connection, key, b"") * copies)

    def _check_entry(self) -> None:
        """Reject the transaction if the events of its log entry are already too large.

        SQLite stores an entry's events as one row. A small request can add much to it, by deleting
        a range or keeping a stored value. Only the first call in a transaction checks.
        """
        if not self._has_room:
            if sum(map(len, self._apply.packed_events)) > ETCD_ENTRY_EVENT_BYTES_MAX:
                raise _Rejected(_ENTRY_IS_FULL)
            self._has_room = True

    def _put(self, key: bytes, value: Any, lease: int | None, prev_kv: bool) -> list[Any]:
        """Write a key, and return `[head, previous row]`. None keeps the value or the lease."""
        apply, name = self._apply, key.decode()
        ttl_ms = previous = kept = None
        if prev_kv or value is None or lease is None:
            previous = ranges.get(apply.connection, key)
        if previous is not None:
            if value is None:
                self._check_entry()
                value, kept = previous.value, kv_table.get_revisions(apply, name, 0)
            if lease is None:  # a native TTL is kept like a lease
                lease = previous.lease
                expires_ms = apply.execute("SELECT expires_ms FROM kv WHERE key = ?", (name,)).get
                ttl_ms = expires_ms and expires_ms - apply.steady_ms
        elif value is None or lease is None:  # a range without an end has deleted it
            raise _Rejected(_NOTHING_TO_KEEP)
        returned = self._returned([previous])[0] if prev_kv and previous else None
        stored = kv.store(apply, name, value, ttl_ms, None, lease or None)
        if stored.__class__ is Rejection:
            raise _Rejected(stored)
        if kept is not None:
            _, mod_revision, _ = kept
            kept_values.record(apply, name, mod_revision, cast(int, stored))
        return [self._history.head, returned]

    def _delete(self, key: bytes, end: bytes, prev_kv: bool) -> list[Any]:
        """Delete a range, and return `[head, number deleted, previous rows]`."""
        connection = self._apply.connection
        if end:
            self._check_entry()
        rows: list[Any] = connection.execute(
            f"SELECT key, length(value), {kv_table.LEASE_OF_KEY} FROM kv"
            f" WHERE {keys.condition(key, end)} ORDER BY key LIMIT :limit",
            {**keys.bindings(key, end), "limit": self._steps // _DELETED_STEPS + 1},
        ).fetchall()
        steps = sum(
            _DELETED_STEPS + len(name) // 32 + 2 * min(size // 250, 4) for name, size, _ in rows
        )
        leased = [name for name, _, lease in rows if lease]
        steps += _LEASED_STEPS * len(leased) + _CONTENDER_STEPS * locks.count_among(
            connection, leased
        )
        self._spend(steps, sum(size for _, size, _ in rows))
        previous = self._read(key, end, ranges.Options())[0] if prev_kv and rows else []
        kv.remove_all(self._apply, keys.condition(key, end), keys.bindings(key, end))
        return [self._history.head, len(rows), previous]

    def _range(self, key: bytes, end: bytes, given: Any) -> list[Any]:
        """Read a range, and return `[head, rows, whether it has more, number of keys]`."""
        options, head = self._options(given), self._history.head
        if options.is_plain and not end:
            found = ranges.get(self._apply.connection, key)
            return [head, self._returned([found] if found else []), False, int(bool(found))]
        self._history.flush()
        self._charge_range(key, end, options.revision)
        if options.sort == "value":
            size = ranges.value_bytes(self._apply.connection, key, end, options.revision)
            self._spend(0, 2 * size)  # sorting copies the values
        return [head, *self._read(key, end, options)]

    def _options(self, given: Any) -> ranges.Options:
        options = ranges.Options.parse(given)
        if isinstance(options, Rejection):
            raise _Rejected(options)
        if options.revision and (problem := self._history.bounds.problem(options.revision)):
            raise _Rejected(problem)
        return options

    def _read(self, key: bytes, end: bytes, options: ranges.Options) -> list[Any]:
        """Read a whole range, up to its own limit."""
        rows_max = min(TXN_ROWS_MAX, self._steps // _RETURNED_STEPS + 1)
        page = ranges.read(self._apply.connection, key, end, options, rows_max, self._result_bytes)
        if isinstance(page, Rejection):
            raise _Rejected(page)
        if page.more and len(page.kvs) != options.limit:
            raise _Rejected(_TOO_COSTLY)
        return [self._returned(page.kvs), page.more, page.total]

    def _returned(self, kvs: list[history.KeyValue]) -> list[list[Any]]:
        self._result_bytes -= sum(len(each.key) + len(each.value) for each in kvs)
        self._spend(_RETURNED_STEPS * len(kvs), 0)
        return list(map(list, kvs))

    def _charge_range(self, key: bytes, end: bytes, revision: int) -> None:
        connection, limit = self._apply.connection, self._steps // _PASSED_STEPS
        rows = ranges.count_keys(connection, key, end, limit)
        rows += ranges.count_later(connection, revision, limit)
        self._spend(_PASSED_STEPS * rows, 0)

    def _spend(self, steps: int, value_bytes: int) -> None:
        """Charge for work, and for stored values that are compared or replaced."""
        self._steps -= steps + value_bytes * _STEPS_MAX // ETCD_TXN_BYTES_MAX
        if self._steps < 0 or self._result_bytes < 0:
            raise _Rejected(_TOO_COSTLY)


_RUN: Final[dict[str, Any]] = {
    PUT: _Transaction._put,
    DELETE: _Transaction._delete,
    RANGE: _Transaction._range,
    TXN: _Transaction._run_branch,
}
