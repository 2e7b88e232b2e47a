"""Requests that read locks."""

from typing import Any

from cluster.core.server.context import ReadContext
from cluster.features.leases import table as leases
from cluster.features.locks.queue import LockChanges, parse_key
from tremula.limits.keys import LOCK_DELAY_MS, LOCK_PAGE_ROWS_MAX, LOCK_VALUE_BYTES_MAX
from tremula.protocol import prefix_range


def get(context: ReadContext, name: str, after: int | None, limit: int | None) -> list[Any]:
    """`lock.get` -> [contenders, more, revision]. Those whose lease has expired are omitted."""
    machine, rows_max = context.machine, min(context.page_rows(limit), LOCK_PAGE_ROWS_MAX)
    # Holders precede waiters, so this is also the order of the tokens.
    rows: list[Any] = machine.connection.execute(
        "SELECT c.key, token, c.lease, is_waiting, kind, holders_max, actor,"
        " CASE WHEN length(kv.value) <= ? THEN kv.value END"
        " FROM lock_contenders AS c CROSS JOIN kv ON kv.key = c.key"
        " WHERE name = ? AND is_waiting IN (0, 1) AND token > ? ORDER BY is_waiting, token LIMIT ?",
        (LOCK_VALUE_BYTES_MAX, name, after or 0, rows_max),
    ).fetchall()
    contenders = [
        [key, token, lease, not is_waiting, *rest]
        for key, token, lease, is_waiting, *rest in rows
        if leases.is_alive(machine.connection, lease, machine.elapsed_ms)
    ]
    return [contenders, rows[-1][1] if len(rows) == rows_max else None, machine.revision]


def delay(context: ReadContext, key: str) -> int:
    """`lock.delay` -> the milliseconds that an ousted holder of this lock still has to stop."""
    machine, parsed = context.machine, parse_key(key)
    for name, broken_ms in reversed(machine.states[LockChanges].broken):
        if (left_ms := broken_ms + LOCK_DELAY_MS - machine.elapsed_ms) <= 0:
            break
        if parsed is not None and name == parsed[0]:
            return left_ms
    return 0


def list_(
    context: ReadContext, prefix: str | None, after: str | None, limit: int | None
) -> list[Any]:
    """`lock.list` -> [[name, kind, limit, holders, waiters], ...]."""
    start, end = prefix_range(prefix or "")
    rows_max = min(context.page_rows(limit), LOCK_PAGE_ROWS_MAX)
    # With min(), SQLite takes the bare columns from the first contender.
    rows = context.machine.connection.execute(
        "SELECT name, kind, holders_max, sum(NOT is_waiting), sum(is_waiting), min(token)"
        f" FROM lock_contenders WHERE name >= ? AND name != ? AND name {'<' if end else '>'} ?"
        " GROUP BY name ORDER BY name LIMIT ?",
        (max(start, after or ""), after or "", end, rows_max),
    )
    return [row[:5] for row in rows]
