"""Hash what `state.db` stores: the rows of its tables and indexes, in the order of their keys.

Nodes compare these hashes to find damage (comparison.py). The state may be large, so one call of
`hash_slice` covers only a *slice* of it, and returns the position at which the next slice starts.
`trees` lists the tables and indexes by name, and `_steps` reads each of them in short runs of rows.

Two nodes that have applied the same entries get the same hash, whatever the layout of their files.
So it covers no page numbers and no implicit rowids. SQLite joins the values of many rows, so that a
thread seldom takes the GIL from the event loop.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from hashlib import sha256
from math import inf
from typing import Any, Final, NamedTuple

import apsw

from cluster.core.machine import state
from cluster.core.machine.corruption import CorruptState, translate_errors
from pubsub.released_wording import REWORDED_SINCE

LOCAL_TABLES: Final = frozenset(
    (
        "entry_format",  # an initial member starts with the version that others get from an entry
        "session_messages",  # a release may reword them
    )
)
STEP_BYTES: Final = 256 << 10
STEP_ROWS_FIRST, STEP_ROWS_MAX = 64, 2048
ROW_BYTES: Final = 32  # what a row costs in addition to its values

Position = list[Any]
"""The name of a table or index, followed by the key of the last row read. Empty at the start."""

_PARTIAL: Final = re.compile(r"\)\s*WHERE\s(.*)", re.DOTALL)
_TYPE_ORDER: Final = {type(None): 0, int: 1, float: 1, str: 2, bytes: 3}


class Slice(NamedTuple):
    """The hash of some rows."""

    digest: bytes
    following: Position | None  # None after the last row of the state


class Tree(NamedTuple):
    """How to read one table or index."""

    name: str
    source: str  # the SQL between FROM and the last AND of a query
    key: Sequence[str]  # unique, and in the order of the B-tree
    columns: Sequence[str]
    wide_columns: Sequence[str] = ()  # those that may have large values

    def select(self, columns: Sequence[str], after: Sequence[Any]) -> tuple[str, list[Any]]:
        """Return a query for the next rows in key order, and its bindings.

        With `after = (a, b)`, it selects `key1 IS a AND key2 > b`. When those rows are exhausted,
        the caller continues with `(a,)`. SQL's own `(key1, key2) > (a, b)` would skip NULLs.
        """
        terms = [f"{name} IS ?" for name in self.key[: len(after)]]
        bindings = list(after)
        if after and after[-1] is None:
            terms[-1] = f"{self.key[len(after) - 1]} IS NOT NULL"
            bindings.pop()
        elif after:
            terms[-1] = f"{self.key[len(after) - 1]} > ?"
        rows = " AND ".join([self.source, *terms])
        return f"SELECT {', '.join(columns)} FROM {rows} ORDER BY {', '.join(self.key)}", bindings


def hash_slice(
    connection: apsw.Connection,
    start: Position,
    bytes_max: float = inf,
    on_step: Callable[[int], None] = lambda size: None,
) -> Slice:
    """Hash about `bytes_max` bytes of the rows after `start`. Blocks, and raises CorruptState.

    `on_step` gets the bytes read every few milliseconds, and may sleep or raise.
    """
    digest = sha256()
    with translate_errors(connection.filename):
        for tree in trees(connection, start[0] if start else ""):
            after = start[1:] if start and tree.name == start[0] else []
            for columns, size, last in _steps(connection, tree, after):
                digest.update(tree.name.encode())
                for column in columns:
                    digest.update(b"%d:" % len(column))
                    digest.update(column)
                on_step(size)
                bytes_max -= size
                if bytes_max <= 0:
                    return Slice(digest.digest(), [tree.name, *last])
    return Slice(digest.digest(), None)


def _steps(
    connection: apsw.Connection, tree: Tree, after: Sequence[Any]
) -> Iterator[tuple[list[bytes], int, Sequence[Any]]]:
    """Yield the joined values of each column, the size and the last key of each run of rows.

    A run takes three queries: one measures the next `limit` rows, one finds the key of the last of
    them, and one joins their values. `limit` adapts so that a run has about STEP_BYTES.
    """
    joined = [f"CAST(group_concat(ifnull({name}, x'ff'), x'00') AS BLOB)" for name in tree.columns]
    sizes = " + ".join(f"ifnull(octet_length({name}), 0)" for name in tree.wide_columns) or "0"
    limit = STEP_ROWS_FIRST
    while True:
        # This reads no values, so it can keep a run of large ones out of memory.
        rows, bindings = tree.select([f"{sizes} AS size"], after)
        query = f"SELECT count(*), total(size) FROM ({rows} LIMIT ?)"
        count, size = connection.execute(query, [*bindings, limit]).get
        if count > 1 and size > 4 * STEP_BYTES:
            limit = count // 2
            continue
        if count:
            keys, _ = tree.select(tree.key, after)
            (last,) = connection.execute(f"{keys} LIMIT 1 OFFSET ?", [*bindings, count - 1])
            if after and _sort_key(last[: len(after)]) <= _sort_key(after):  # it would never end
                raise CorruptState(connection.filename, f"{tree.name} is out of order")
            rows, _ = tree.select(tree.columns, after)
            query = f"SELECT {', '.join(joined)} FROM ({rows} LIMIT ?)"
            (values,) = connection.execute(query, [*bindings, count])
            columns: list[Any] = [each or b"" for each in values]
            size = sum(map(len, columns)) + count * ROW_BYTES
            yield columns, size, last
        if count == limit:
            after = last
            fitting_rows = limit * STEP_BYTES // size
            rows_max = min(4 * limit, STEP_ROWS_MAX)  # grow gradually: later rows may be larger
            limit = max(1, min(fitting_rows, rows_max))
        elif len(after) > 1:
            after = after[:-1]  # no more rows have this prefix of the key, so shorten it
        else:
            return


def _sort_key(values: Sequence[Any]) -> list[tuple[int, Any]]:
    """Order keys as SQLite does."""
    return [(_TYPE_ORDER[type(value)], value) for value in values]


def trees(connection: apsw.Connection, first: str = "") -> Iterator[Tree]:
    """Yield the replicated tables and their indexes by name, from `first` on."""
    schema: list[Any] = connection.execute(
        "SELECT type, name, tbl_name, sql FROM sqlite_schema"
        " WHERE type IN ('table', 'index') AND name >= ? ORDER BY name",
        (first,),
    ).fetchall()
    omitted = LOCAL_TABLES
    if state.entry_version(connection) < REWORDED_SINCE:
        omitted |= {"session_results"}  # they contain messages, and format 9 has other ones
    for kind, name, table, sql in schema:
        # An old file may have tables and indexes that this release no longer creates.
        if table in omitted or (name if sql else table) not in _created_names():
            continue
        info: list[Any] = connection.execute(f"PRAGMA table_info({table})").fetchall()
        index, identity = _identity(connection, table, info)
        if kind == "table":
            path = f"INDEXED BY {index}" if index else "NOT INDEXED"
            columns = [f'"{column}"' for _, column, *_ in info]
            wide = [f'"{column}"' for _, column, type_, *_ in info if type_ != "INTEGER"]
            yield Tree(name, f"{table} {path} WHERE true", identity, columns, wide)
        elif name != index:
            partial = _PARTIAL.search(re.sub("--.*", "", sql or ""))
            source = f"{table} INDEXED BY {name} WHERE ({partial[1] if partial else 'true'})"
            key = list(dict.fromkeys([*_index_columns(connection, name), *identity]))
            yield Tree(name, source, key, key)


def _identity(
    connection: apsw.Connection, table: str, info: list[Any]
) -> tuple[str | None, list[str]]:
    """Return the index and the columns that identify a row. An explicit rowid has no index.

    `info` has the rows of `PRAGMA table_info`. The origin of an index is "pk" for a primary key,
    and "u" for a UNIQUE constraint.
    """
    indexes: list[Any] = connection.execute(f"PRAGMA index_list({table})").fetchall()
    by_origin = {origin: name for _, name, _, origin, _ in indexes}
    primary_key = [f'"{name}"' for _, name, *_, position in info if position]
    if primary_key and "pk" not in by_origin:
        return None, primary_key
    index = by_origin.get("pk") or by_origin["u"]
    return index, _index_columns(connection, index)


def _index_columns(connection: apsw.Connection, index: str) -> list[str]:
    return [f'"{name}"' for _, _, name in connection.execute(f"PRAGMA index_info({index})")]


@cache
def _created_names() -> frozenset[str]:
    created = r"CREATE (?:TABLE|(?:UNIQUE )?INDEX) (?:IF NOT EXISTS )?(\w+)"
    return frozenset(re.findall(created, "".join(state.schemas())))
