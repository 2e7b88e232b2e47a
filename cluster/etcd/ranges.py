"""Read a range of keys as etcd does: at any revision of the history, filtered and sorted.

The keys at a revision are the stored ones that have not changed since, and the values that later
changes replaced. A key whose TTL has passed stays visible until its expiry has a revision.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final, NamedTuple

import apsw

from cluster.etcd import keys
from cluster.etcd.history import KeyValue, shared, since
from cluster.leases.table import LEASE_OF_KEY
from cluster.limits import ETCD_SORTED_BYTES_MAX, INTEGER_MAX
from pubsub.arguments import malformed
from pubsub.rejection import Rejection

COLUMNS: Final = {
    "key": "key", "value": "value", "create": "created", "mod": "modified", "version": "version",
    "lease": "lease",
}  # fmt: skip
"""The columns of `source`, by the names of etcd's targets of sorting and comparison."""
_SORTS: Final = ("key", "version", "create", "mod", "value")
_STORED: Final = (
    f"SELECT key, value, {shared('create_revision')} AS created,"
    f" {shared('mod_revision')} AS modified, version, coalesce({LEASE_OF_KEY}, 0) AS lease,"
    " id FROM kv"
)
_REPLACED: Final = (
    f"SELECT key, old_value AS value, {shared('old_create')} AS created,"
    f" {shared('old_mod')} AS modified, old_version AS version, coalesce(old_lease, 0) AS lease,"
    " -revision AS id FROM key_history h"
)
_LATER: Final = since(":revision + 1")
_KEY_VALUE: Final = "SELECT CAST(key AS BLOB), {}, created, modified, version, lease FROM ({})"
_GET: Final = _KEY_VALUE.format("value", f"{_STORED} WHERE key = CAST(? AS TEXT)")


class Options(NamedTuple):
    """The options of a range. Zero means that a number is not set."""

    limit: int = 0
    revision: int = 0
    sort: str = "key"
    descending: bool = False
    keys_only: bool = False
    count_only: bool = False
    min_mod: int = 0
    max_mod: int = 0
    min_create: int = 0
    max_create: int = 0
    after: bytes = b""  # continues a page that is sorted by key: its last key
    skip: int = 0  # continues any other page

    @classmethod
    def parse(cls, given: Any) -> Options | Rejection:
        """Validate the options of a request."""
        if given is None:
            return _DEFAULTS
        if given.__class__ is not dict or not all(
            type(value) is type(cls._field_defaults.get(name, cls))
            and (type(value) is not int or value <= INTEGER_MAX)
            for name, value in given.items()
        ):
            return malformed(f"range: the options are {', '.join(cls._fields)}, each with its type")
        options = cls(**{name: each for name, each in given.items() if not _is_negative(each)})
        if options.sort not in _SORTS:
            return malformed(f"range: sort is one of {', '.join(_SORTS)}")
        return options

    @property
    def is_plain(self) -> bool:
        """Whether the range of one key is just that key's current row."""
        return self[1:] == _DEFAULTS[1:]

    @property
    def is_continued(self) -> bool:
        return bool(self.after or self.skip)


_DEFAULTS: Final = Options()


class Page(NamedTuple):
    """A part of a range."""

    kvs: list[KeyValue]
    more: bool  # the range has more keys, perhaps beyond the client's limit
    total: int  # the keys of the whole range, without filters; 0 on a continued page


def get(connection: apsw.Connection, key: bytes) -> KeyValue | None:
    """Return the current row of a key. Hot path."""
    row = connection.execute(_GET, (key,)).get
    return None if row is None else tuple.__new__(KeyValue, row)


def source(in_range: str, is_past: bool = False) -> str:
    """Return a query for the keys in a range, currently or at `:revision`."""
    if not is_past:
        return f"{_STORED} WHERE {in_range}"
    return (
        f"{_STORED} WHERE {in_range} AND (mod_revision <= :revision OR modified <= :revision)"
        f" UNION ALL {_REPLACED} WHERE {_LATER} AND {in_range} AND modified <= :revision"
    )


def cost(connection: apsw.Connection, key: bytes, end: bytes, revision: int, limit: int) -> int:
    """Count the rows that a range passes, now or at `revision`, up to a little over `limit`."""
    later = f" UNION ALL SELECT 1 FROM key_history h WHERE {_LATER}" if revision else ""
    rows = f"SELECT 1 FROM kv WHERE {keys.condition(key, end)}{later} LIMIT :limit"
    given = {**keys.bindings(key, end), "revision": revision, "limit": limit + 1}
    return int(connection.execute(f"SELECT count(*) FROM ({rows})", given).get)


def value_bytes(connection: apsw.Connection, key: bytes, end: bytes, revision: int = 0) -> int:
    """Return the size of the values in a range, without reading them."""
    in_range = keys.condition(key, end)
    given = {**keys.bindings(key, end), "revision": revision}
    size = connection.execute(f"SELECT sum(length(value)) FROM kv WHERE {in_range}", given).get
    if revision:  # an upper bound
        query = f"SELECT sum(length(old_value)) FROM key_history h WHERE {_LATER} AND {in_range}"
        size = (size or 0) + (connection.execute(query, given).get or 0)
    return int(size or 0)


def read(
    connection: apsw.Connection,
    key: bytes,
    end: bytes,
    options: Options,
    rows_max: int,
    bytes_max: int,
) -> Page | Rejection:
    """Read a page, which always includes its first key. `options.revision` is 0 or in bounds.

    It takes time in proportion to `cost`.
    """
    in_range, is_past = keys.condition(key, end), options.revision > 0
    given = {**options._asdict(), **keys.bindings(key, end)}
    total = 0 if options.is_continued else _count(connection, in_range, is_past, given)
    if options.count_only:
        return Page([], False, total)
    if options.sort == "value" and (
        value_bytes(connection, key, end, options.revision) > ETCD_SORTED_BYTES_MAX
    ):
        limit = f"{ETCD_SORTED_BYTES_MAX} bytes"
        return Rejection("limit_exceeded", f"range: at most {limit} can be sorted by value")
    if options.after:  # as a bound, so that the index skips the earlier pages
        if options.descending:
            end = min(end, options.after) if end != keys.NO_END else options.after
        elif end:
            key = max(key, options.after + b"\0")
        if options.after == keys.NO_END and options.descending:  # no key sorts before it
            return Page([], False, 0)
        in_range = keys.condition(key, end) if given["end"] else "0"
        given |= keys.bindings(key, end)
    given["limit"] = limit_rows = min(options.limit or rows_max, rows_max)
    shape = options.sort, options.descending, any(options[6:10])
    rows: list[Any] = connection.execute(_page_query(in_range, is_past, *shape), given).fetchall()
    kvs: list[KeyValue] = []
    for name, row_id, *rest in rows[:limit_rows]:
        value = b"" if options.keys_only else _value(connection, row_id)
        bytes_max -= len(name) + len(value)
        if kvs and bytes_max < 0:
            break
        kvs.append(KeyValue(name, value, *rest))
    return Page(kvs, len(rows) > len(kvs), total)


def _value(connection: apsw.Connection, row_id: int) -> bytes:
    """Read a value after sorting, so that the sorter does not hold values."""
    if row_id > 0:
        return bytes(connection.execute("SELECT value FROM kv WHERE id = ?", (row_id,)).get)
    query = "SELECT old_value FROM key_history WHERE revision = ?"
    return connection.execute(query, (-row_id,)).get or b""


@lru_cache(256)
def _page_query(in_range: str, is_past: bool, sort: str, descending: bool, filters: bool) -> str:
    where = (
        " WHERE modified >= :min_mod AND (modified <= :max_mod OR NOT :max_mod)"
        " AND created >= :min_create AND (created <= :max_create OR NOT :max_create)"
    )
    order = COLUMNS[sort] + " DESC" * descending + ", key" * (sort != "key")
    rows = f"SELECT key, id, created, modified, version, lease FROM ({source(in_range, is_past)})"
    return (
        "SELECT CAST(key AS BLOB), id, created, modified, version, lease"
        f" FROM ({rows}{where * filters} ORDER BY {order} LIMIT :limit + 1 OFFSET :skip)"
    )


def _count(connection: apsw.Connection, in_range: str, is_past: bool, given: Any) -> int:
    """Count keys in the index alone, and undo the later creations and deletions."""
    query = f"SELECT (SELECT count(*) FROM kv WHERE {in_range})"
    if is_past:
        query += (
            " + (SELECT coalesce(sum((lease IS NULL) - (old_mod IS NULL)), 0) FROM key_history h"
            f" WHERE {_LATER} AND {in_range})"
        )
    return int(connection.execute(query, given).get)


def _is_negative(value: object) -> bool:
    return type(value) is int and value < 0
