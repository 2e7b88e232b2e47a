"""Requests that read keys, the node's status and the cluster's members.

The docstrings show each request as it is sent. `level` (linearizable or local) is handled before
these functions are called.
"""

from typing import Any

import apsw

from cluster.core.machine import kv_table, state
from cluster.core.machine.kv_table import KeyRow
from cluster.core.server.context import ReadContext
from cluster.core.server.node import ServedNode


def get(context: ReadContext, key: str) -> KeyRow | None:
    """`get [key, level]` -> row, or nil."""
    return context.machine.get(key)


def range_(
    context: ReadContext,
    start: str,
    end: str | None,
    limit: int | None,
    after: str | None,
    keys_only: bool | None,
) -> object:
    """`range` -> [rows, more, revision]; a subscription from `revision` + 1 sees every later
    change."""
    machine, limits = context.machine, context.limits
    rows, more = kv_table.range_(
        machine.connection,
        start,
        end,
        limit=context.page_rows(limit),
        after=after,
        keys_only=bool(keys_only),
        bytes_max=limits.page_bytes_max,
        expired_until_ms=machine.expired_until_ms,
    )
    return rows, more, machine.revision


def count(context: ReadContext, start: str, end: str | None, connection: apsw.Connection) -> int:
    """`count [start, end, level]` -> number of keys."""
    return kv_table.count(connection, start, end, state.expired_until_ms(connection))


def ping(node: ServedNode) -> None:
    """`ping`: succeed whatever state the cluster is in."""


def status(node: ServedNode) -> dict[str, Any]:
    """`status` -> the fields that `cluster status` shows."""
    return node.status()


def members(context: ReadContext) -> list[Any]:
    """`members [level]` -> the voters and learners."""
    return context.machine.members
