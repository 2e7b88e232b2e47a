"""Read a range of keys as etcd does: at any revision of the history, filtered and sorted.

The keys at a revision are the stored ones that have not changed since, and the values that later
changes replaced. A key whose TTL has passed stays visible until its expiry has a revision.

A read has two steps. `read_order` filters and sorts the range without loading values, and returns
its *order*: a packed list of row ids and revisions. `read_ordered` then loads one page of those
rows. `shared` translates a stored revision into the one that etcd's clients see.
"""

from functools import lru_cache
from hashlib import blake2b
from struct import Struct
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from cluster.core.machine.key_history import keys
from cluster.core.machine.key_history.deferred import OLD_VALUE, OLD_VALUE_BYTES
from cluster.core.machine.key_history.history import KeyValue, shared, since
from cluster.core.machine.kv_table import LEASE_OF_KEY
from tremula.limits.keys import ETCD_SORTED_BYTES_MAX, INTEGER_MAX
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

COLUMNS: Final = {
    "key": "key", "value": "value", "create": shared("create_revision"),
    "mod": shared("mod_revision"), "version": "version", "lease": f"coalesce({LEASE_OF_KEY}, 0)",
}  # fmt: skip
"""The fields of a KeyValue in `kv`, by the names of etcd's targets of sorting and comparison."""
_OLD_COLUMNS: Final = {
    "key": "key", "value": OLD_VALUE, "create": shared("old_create"), "mod": shared("old_mod"),
    "version": "old_version", "lease": "coalesce(old_lease, 0)",
}  # fmt: skip
"""The same for the value that a row of the history replaced."""
_POSITION: Final = Struct(">qq")
"""The row id and native revision of a key. An order is a string of these."""
_SORTS: Final = ("key", "version", "create", "mod", "value")
_LATER: Final = since(":revision + 1")
_IS_UNCHANGED: Final = f"(mod_revision <= :revision OR {COLUMNS['mod']} <= :revision)"
_WAS_REPLACED: Final = f"{_LATER} AND {_OLD_COLUMNS['mod']} <= :revision"
"""The rows of `kv` and of the history that together are the keys at a revision."""


def _select(columns: dict[str, str], keys_only: bool) -> str:
    value = "x''" if keys_only else columns["value"]
    return f"SELECT CAST(key AS BLOB), {value}, {', '.join([*columns.values()][2:])}"


_GET: Final = f"{_select(COLUMNS, False)} FROM kv WHERE key = CAST(? AS TEXT)"
_AT_POSITION: Final = [
    f"{_select(COLUMNS, keys_only)} FROM kv WHERE id = ?1 AND mod_revision = ?2 UNION ALL"
    f" {_select(_OLD_COLUMNS, keys_only)} FROM key_history WHERE old_mod = ?2 LIMIT 1"
    for keys_only in (False, True)
]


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
    after: bytes = b""  # continues a page in the order of the index: its last key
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
            return malformed(f"range: unknown option or wrong type; use {', '.join(cls._fields)}")
        options = cls(**{name: each for name, each in given.items() if not _is_negative(each)})
        if options.sort not in _SORTS:
            return malformed(f"range: sort is one of {', '.join(_SORTS)}")
        return options

    @property
    def is_plain(self) -> bool:
        """Whether the range of one key is just that key's current row."""
        return self[1:] == _DEFAULTS[1:]

    @property
    def is_filtered(self) -> bool:
        return bool(self.min_mod or self.max_mod or self.min_create or self.max_create)

    @property
    def is_continued(self) -> bool:
        return bool(self.after or self.skip)

    def positions_needed(self, rows_max: int) -> int:
        """Return how much of the order a page needs. One extra key shows whether more follow."""
        return self.skip + min(self.limit or rows_max, rows_max) + 1


_DEFAULTS: Final = Options()


class RangePage(NamedTuple):
    """A part of a range."""

    kvs: list[KeyValue]
    more: bool  # the range has more keys, perhaps beyond the client's limit
    total: int  # the keys of the whole range, without filters; 0 on a continued page


def get(connection: apsw.Connection, key: bytes) -> KeyValue | None:
    """Return the current row of a key. Hot path."""
    row = connection.execute(_GET, (key,)).get
    return None if row is None else tuple.__new__(KeyValue, row)


def count_keys(connection: apsw.Connection, key: bytes, end: bytes, limit: int) -> int:
    """Count the stored keys of a range, up to `limit` + 1."""
    rows = f"SELECT 1 FROM kv WHERE {keys.condition(key, end)} LIMIT :limit + 1"
    given = {**keys.bindings(key, end), "limit": limit}
    return int(connection.execute(f"SELECT count(*) FROM ({rows})", given).get)


def count_later(connection: apsw.Connection, revision: int, limit: int) -> int:
    """Count the changes that a read at `revision` scans, up to `limit` + 1."""
    query = "SELECT count(*) FROM (SELECT 1 FROM key_history WHERE revision > ? LIMIT ? + 1)"
    return int(connection.execute(query, (revision, limit)).get) if revision else 0


def value_bytes(connection: apsw.Connection, key: bytes, end: bytes, revision: int = 0) -> int:
    """Return the size of the values in a range, without reading them."""
    in_range = keys.condition(key, end)
    given = {**keys.bindings(key, end), "revision": revision}
    size = connection.execute(f"SELECT sum(length(value)) FROM kv WHERE {in_range}", given).get
    if revision:  # an upper bound
        query = f"SELECT sum({OLD_VALUE_BYTES}) FROM key_history h WHERE {_LATER} AND {in_range}"
        size = (size or 0) + (connection.execute(query, given).get or 0)
    return int(size or 0)


def read(
    connection: apsw.Connection,
    key: bytes,
    end: bytes,
    options: Options,
    rows_max: int,
    bytes_max: int,
    order: bytes | None = None,
) -> RangePage | Rejection:
    """Read a page, which always includes its first key. `options.revision` is 0 or in bounds.

    Without an `order`, it scans the keys of the range, and all changes after the revision.
    """
    total = 0 if options.is_continued else _count(connection, key, end, options.revision)
    if options.count_only:
        return RangePage([], False, total)
    needed = options.positions_needed(rows_max)
    found = read_order(connection, key, end, options, needed) if order is None else order
    if isinstance(found, Rejection):
        return found
    return read_ordered(connection, found, options, rows_max, bytes_max)._replace(total=total)


def read_order(
    connection: apsw.Connection, key: bytes, end: bytes, options: Options, count: int
) -> bytes | Rejection:
    """Return the positions of the first `count` keys of a range, including the skipped ones."""
    if options.sort == "value" and (
        value_bytes(connection, key, end, options.revision) > ETCD_SORTED_BYTES_MAX
    ):
        limit = f"{ETCD_SORTED_BYTES_MAX} bytes"
        return Rejection("limit_exceeded", f"range: at most {limit} can be sorted by value")
    if options.after and end:  # it becomes a bound, so that the index skips the earlier pages
        if not options.descending:
            key = max(key, options.after + b"\0")
        elif options.after == keys.NO_END:  # the first of all keys; as an end it would mean none
            return b""
        else:
            end = options.after if end == keys.NO_END else min(end, options.after)
    given = {**options._asdict(), **keys.bindings(key, end), "limit": min(count, INTEGER_MAX)}
    in_range, is_past = keys.condition(key, end), options.revision > 0
    shape = options.sort, options.descending, options.is_filtered, count >= INTEGER_MAX
    query = _order_query(in_range, is_past, *shape)
    return connection.execute(query, given).get or b""


def read_ordered(
    connection: apsw.Connection, order: bytes, options: Options, rows_max: int, bytes_max: int
) -> RangePage:
    """Read a page of keys as they were when their order was read. It has no total."""
    start, end = options.skip, options.positions_needed(rows_max)
    positions = [*_POSITION.iter_unpack(order[start * _POSITION.size : end * _POSITION.size])]
    kvs: list[KeyValue] = []
    cursor = connection.executemany(_AT_POSITION[options.keys_only], positions[: end - start - 1])
    for row in map(KeyValue._make, cursor):
        bytes_max -= len(row.key) + len(row.value)
        if kvs and bytes_max < 0:
            cursor.close(True)
            break
        kvs.append(row)
    return RangePage(kvs, len(positions) > len(kvs), 0)


def hash_all(connection: apsw.Connection, revision: int) -> int:
    """Hash all keys at a revision into 32 bits. As a sum, it does not depend on their order, and so
    not on which of them have changed since. It is part of the protocol: releases must agree."""
    query = (
        f"{_select(COLUMNS, False)} FROM kv WHERE {_IS_UNCHANGED} UNION ALL"
        f" {_select(_OLD_COLUMNS, False)} FROM key_history h WHERE {_WAS_REPLACED}"
    )
    rows = map(msgpack.Packer().pack, connection.execute(query, {"revision": revision}))
    return sum(int.from_bytes(blake2b(row, digest_size=4).digest()) for row in rows) % 2**32


@lru_cache(256)
def _order_query(
    in_range: str, is_past: bool, sort: str, descending: bool, filters: bool, is_whole: bool
) -> str:
    """Return the SQL that filters and sorts a range, and yields its order as a single blob.

    A thread waits for the GIL after each row, so one blob is faster than many rows. The query reads
    stored values only to sort by them.
    """

    def select(columns: dict[str, str], position: str, rows: str) -> str:
        query = f"SELECT {position}, {columns[sort]} AS sorted, key FROM {rows}"
        for name in ("mod", "create") if filters else ():
            query += f" AND {columns[name]} BETWEEN :min_{name} AND"
            query += f" iif(:max_{name}, :max_{name}, {INTEGER_MAX})"
        return query

    stored = f"kv WHERE {in_range}"
    if sort != "key":  # this visits every row; in the order of ids, no page is read twice
        stored = f"kv WHERE id IN (SELECT id FROM {stored})"
    rows = select(COLUMNS, "id, mod_revision", stored)
    if is_past:
        replaced = select(_OLD_COLUMNS, "0, old_mod", f"key_history h WHERE {in_range}")
        rows += f" AND {_IS_UNCHANGED} UNION ALL {replaced} AND {_WAS_REPLACED}"
    order = "sorted DESC" if descending else "sorted"
    if sort != "key":
        order += ", key"
    # Pack all rows into one blob, in the format of _POSITION.
    packed = "unhex(group_concat(printf('%016x%016x', id, mod_revision), ''))"
    limit = "" if is_whole else "LIMIT :limit"  # without one, SQLite uses its faster merge sort
    return f"SELECT {packed} FROM ({rows} ORDER BY {order} {limit})"


def _count(connection: apsw.Connection, key: bytes, end: bytes, revision: int) -> int:
    """Count the keys of a range at a revision, where 0 means now.

    This counts the current keys, adds the later deletions (history rows whose `lease` is NULL), and
    subtracts the later creations (those whose `old_mod` is NULL).
    """
    in_range, given = keys.condition(key, end), {**keys.bindings(key, end), "revision": revision}
    query = f"SELECT (SELECT count(*) FROM kv WHERE {in_range})"
    if revision:
        query += (
            " + (SELECT coalesce(sum((lease IS NULL) - (old_mod IS NULL)), 0) FROM key_history h"
            f" WHERE {_LATER} AND {in_range})"
        )
    return int(connection.execute(query, given).get)


def _is_negative(value: object) -> bool:
    return type(value) is int and value < 0
