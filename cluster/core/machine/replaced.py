"""Estimate the cost of operations by the size of the stored values that they touch.

A small request can be expensive: to overwrite, delete or compare a large value, SQLite reads all of
its pages. Callers use this estimate to refuse or split a request that would stall the node. The
first argument of a put, a delete or an increment is its key, and a compare is `[key, field, ...]`.
"""

from collections.abc import Iterable
from typing import Any

import apsw

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.corruption import storage_error
from cluster.core.machine.nesting import contents
from cluster.core.machine.operations import VERSION
from cluster.core.machine.plugins import plugins
from pubsub.publishing import delayed
from tremula.limits.keys import TRANSACTION_RANGE_KEY_BYTES
from tremula.requests import REQUESTS
from tremula.values.arguments import is_count
from tremula.values.read_sets import CHECK, SINCE, are_reads, is_range

_OLDER_ON_KEYS = frozenset(("put", "delete"))
_ON_KEYS = _OLDER_ON_KEYS | {"increment"}
_NESTING = {name: row for name, row in REQUESTS.items() if row.nests in ("items", "branches")}


def may_replace_many(name: str) -> bool:
    """Check whether one request of this name can replace or read more than one value."""
    return name in _NESTING or name == CHECK


def replaced_bytes(
    connection: apsw.Connection,
    operations: Any,
    version: int = VERSION,
    cache: ApplyContext | None = None,
) -> int:
    """Return the size of the values that `[name, arguments]` pairs overwrite, delete or compare.

    Both branches of a transaction count, and each key counts once. A range that `kv.check`
    validates counts with the size that it declares. Arguments of a wrong shape count as nothing.
    Older entry versions count neither increments nor `kv.check`. The keys in `cache` need no
    query, and it learns which others are absent. Hot path.
    """
    keys: list[Any] = []
    size = 0
    on_keys = _ON_KEYS if version >= SINCE else _OLDER_ON_KEYS
    for name, args in operations:
        if name in on_keys:
            keys += args[:1]
        elif name in _NESTING:
            items = contents(_NESTING[name], args)
            keys += (rest[0] for kind, rest in items if rest and _is_among(kind, on_keys))
            if name == "txn" and args and type(args[0]) is list:
                keys += (each[0] for each in args[0] if type(each) is list and "value" in each[1:2])
        elif name == CHECK and version >= SINCE and args and are_reads(args[0], version):
            for key, expected in args[0]:
                if is_range(expected):
                    _, key_count, size_bytes, _ = expected
                    size += (1 + key_count) * TRANSACTION_RANGE_KEY_BYTES + (size_bytes or 0)
                elif type(expected) is not int:
                    keys.append(key)
        elif name == "delayed.cancel" and args and is_count(args[0]):
            size += delayed.size_of(connection, args[0]) or 0
    distinct = {key for key in keys if type(key) is str}
    return size + _stored_bytes(connection, distinct, cache) + overhead_bytes(connection, distinct)


def _stored_bytes(connection: apsw.Connection, keys: set[str], cache: ApplyContext | None) -> int:
    if cache is None:
        return sum(_stored_sizes(connection, keys).values())
    known = cache.rows.keys() & keys
    unknown = keys - known - cache.absent_keys
    sizes = _stored_sizes(connection, unknown)
    for key in unknown - sizes.keys():
        cache.cache_absence(key)
    return sum([len(cache.rows[key][-1]) for key in known]) + sum(sizes.values())


def _stored_sizes(connection: apsw.Connection, keys: Iterable[str]) -> dict[str, int]:
    """Return the size of the value of each key that has a row, without reading the values."""
    query = "SELECT key, length(value) FROM kv WHERE key = ?"
    try:
        return dict(connection.executemany(query, zip(keys)))
    except apsw.Error as error:
        raise storage_error(connection.filename, error) from error


def overhead_bytes(connection: apsw.Connection, keys: set[str] | None = None) -> int:
    """Return what the features' hooks add to the cost of replacing some keys, or all of them."""
    return sum(measure(connection, keys) for measure in plugins().detach_bytes)


def _is_among(name: Any, names: frozenset[str]) -> bool:
    return type(name) is str and name in names
