"""The requests that read leases."""

from typing import Any

from cluster.core.server.context import ReadContext
from cluster.features.leases import table


def get(context: ReadContext, lease_id: int) -> dict[str, Any] | None:
    """Serve `lease.get`."""
    machine = context.machine
    lease = table.find(machine.connection, lease_id, machine.elapsed_ms)
    if lease is None:
        return None
    keys = table.keys_of(machine.connection, lease_id)
    return {**_describe(lease, context.node.elapsed_ms()), "keys": keys}


def page(context: ReadContext, after: int | None, limit: int | None) -> object:
    """Serve `lease.list`."""
    machine, limit = context.machine, context.page_rows(limit)
    rows = machine.connection.execute(
        "SELECT * FROM leases WHERE id > ? AND +deadline_ms > ? ORDER BY id LIMIT ?",
        (after or 0, machine.elapsed_ms, limit + 1),
    ).fetchall()
    now_ms = context.node.elapsed_ms()
    leases = map(table.LeaseRow._make, rows[:limit])
    return [_describe(each, now_ms) for each in leases], len(rows) > limit


def _describe(lease: table.LeaseRow, elapsed_ms: int) -> dict[str, Any]:
    return {
        "id": lease.id,
        "ttl_ms": lease.ttl_ms,
        "remaining_ms": max(0, lease.deadline_ms - elapsed_ms),
        "owner": lease.owner,
        "key_count": lease.key_count,
    }
