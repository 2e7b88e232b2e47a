"""Read a range of keys for a transaction, from a node's applied state and without waiting."""

from contextlib import closing

from hooks.ports import Keys
from tremula.limits.keys import TRANSACTION_RANGE_BYTES_MAX
from tremula.protocol import prefix_range


def may_read(keys: Keys, start: str, end: str) -> bool:
    """Return whether one of the handlers' grants, which are prefixes, covers a range."""
    shared = next((at for at, char in enumerate(start) if char != end[at : at + 1]), len(start))
    is_whole_prefix = prefix_range(start[: shared + 1])[1] == end
    return keys.may_read_key(start[: shared + is_whole_prefix])


def read(
    keys: Keys, start: str, end: str, limit: int, keys_only: bool
) -> tuple[list[tuple[str, bytes]], bool]:
    """Return the first keys and values, and whether more follow. It stops when they are more than a
    transaction may read."""
    query = (
        "SELECT key, iif(:keys_only, x'', value), expires_ms FROM kv"
        f" WHERE key >= :start {'AND key < :end' if end else ''} ORDER BY key"
    )
    bindings = {"keys_only": keys_only, "start": start, "end": end}
    rows: list[tuple[str, bytes]] = []
    size = 0
    with closing(keys.connection.execute(query, bindings)) as cursor:
        for key, value, expires_ms in cursor:
            if len(rows) >= limit or size > TRANSACTION_RANGE_BYTES_MAX:
                return rows, True
            if expires_ms is None or keys.read_key(key) is not None:
                rows.append((key, value))
                size += len(value)
    return rows, False
