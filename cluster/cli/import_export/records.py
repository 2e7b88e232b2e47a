"""Parse the key-value records of an import file, from JSON or from a table.

A JSON record looks like `{"key": "a", "value": "text"}`. A value that is not a string is stored as
compact JSON, and `value_base64` holds binary data. `ttl`, `ttl_ms` or `expires_ms` sets an expiry.

In a table, one column is the key. The value is either one other column, or all other columns as a
JSON object.
"""

import base64
import binascii
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from cluster.cli.import_export.documents import documents
from cluster.cli.import_export.lines import BadRecord, lines, peek_start
from cluster.cli.import_export.table import Table
from tremula.events.topics import did_you_mean
from tremula.limits.keys import CLOCK_MS_MAX, KEY_BYTES_MAX, TTL_MS_MAX, VALUE_BYTES_MAX
from tremula.values import exact_json
from tremula.values.units import parse_duration

LIFETIMES: Final = ("ttl_ms", "expires_ms")
TTL: Final = "ttl"  # a duration such as 1h
FIELDS: Final = ("key", "value", "value_base64", TTL, *LIFETIMES, "lease")
# `kv list` and `kv get` also print these fields. The cluster assigns them, so imports ignore them.
IGNORED_FIELDS: Final = ("create_revision", "mod_revision", "revision", "version")
EVERY_COLUMN: Final = "*"
_KNOWN: Final = frozenset((*FIELDS, *IGNORED_FIELDS))


class Record(NamedTuple):
    """One key to write."""

    line: int
    key: str
    value: bytes
    ttl_ms: int | None = None
    expires_ms: int | None = None  # wall-clock time; `ttl_ms` takes precedence
    is_leased: bool = False  # in the store that it was exported from

    @property
    def size_bytes(self) -> int:
        return len(self.key.encode()) + len(self.value)

    @property
    def identity(self) -> bytes:
        key = self.key.encode()
        ttl_ms = -1 if self.ttl_ms is None else self.ttl_ms
        end = b"" if self.expires_ms is None else b"%d " % self.expires_ms
        return b"%d %d %d %b%b%b" % (len(key), len(self.value), ttl_ms, end, key, self.value)


def read_json_or_table(
    chunks: Iterator[str], table: Callable[[Iterator[str]], Iterator[Record]]
) -> Iterator[Record]:
    """Parse the text as JSON if it starts with `{` or `[`, and as a table otherwise."""
    start, chunks = peek_start(chunks)
    return read_json(chunks) if start.startswith(("{", "[")) else table(chunks)


def read_json(chunks: Iterator[str]) -> Iterator[Record]:
    """Parse records from JSON objects, or from the output of `kv list --json`."""
    for line, _, value in documents(chunks):
        if isinstance(value, dict) and "entries" in value:
            yield from (_from_fields(line, fields) for fields in _listed(line, value))
        else:
            yield _from_fields(line, value)


def read_table(
    chunks: Iterator[str],
    key_column: str = "key",
    value_column: str | None = None,
    separator: str | None = None,
) -> Iterator[Record]:
    """Parse records from a table.

    Without `value_column`, the value is the column named `value` if there is one, and otherwise all
    other columns.
    """
    table = Table(lines(chunks), key_column, separator)
    key = table.column(key_column)
    assert key is not None, "the header was found by it"
    lifetimes = {
        name: index
        for name in LIFETIMES
        if name != value_column and (index := table.column(name)) is not None
    }
    ttl = table.column(TTL)
    if ttl is not None and value_column is None and table.column("value") is not None:
        lifetimes[TTL] = ttl  # without a `value` column, `ttl` is an ordinary part of the value
    others = [
        index
        for index, name in enumerate(table.columns)
        if name and index != key and index not in lifetimes.values()
    ]
    value = _value_column(table, others, value_column)
    if value is None and not others:
        raise BadRecord(table.line, "there is no column but the key")
    names = [table.columns[index] for index in others]
    if value is None and len(set(names)) < len(names):
        table.reject_duplicates(
            [index for index in others if names.count(table.columns[index]) > 1]
        )
    for line, cells in table.rows():
        times = {name: _lifetime(line, name, cells[at]) for name, at in lifetimes.items()}
        if value is None:
            fields = {table.columns[index]: cells[index] for index in others}
            text = json.dumps(fields, ensure_ascii=False)
        else:
            text = cells[value]
        yield checked_record(line, cells[key], text.encode(), times)


def _value_column(table: Table, others: list[int], wanted: str | None) -> int | None:
    """Return the index of the value column, or None if all other columns form the value."""
    if wanted == EVERY_COLUMN:
        return None
    index = table.column(wanted or "value")
    if index is None and wanted:
        known = ", ".join(table.columns)
        raise BadRecord(table.line, f'there is no column "{wanted}" (the header has {known})')
    if not wanted and index is None and table.column("value_base64") is not None:
        raise BadRecord(table.line, '"value_base64" is for JSON, not for a table')
    if index is not None and not wanted and len(others) > 1:
        name = next(table.columns[other] for other in others if other != index)
        raise BadRecord(
            table.line,
            f'is "{name}" a part of the value? --value-column value takes that column alone, '
            f"--value-column '{EVERY_COLUMN}' all of them as a JSON object",
        )
    return index


def _lifetime(line: int, name: str, cell: str) -> str | int | None:
    if name == TTL:
        return cell or None
    if cell and not (cell.isascii() and cell.isdigit()):
        raise BadRecord(line, f"{name} must be a whole number: {cell!r}")
    return int(cell) if cell else None


def _listed(line: int, output: Mapping[str, object]) -> Iterable[object]:
    """Return the entries in the output of `kv list --json`."""
    listed = output["entries"]
    if output.get("more") or not isinstance(listed, list):
        raise BadRecord(line, "is a list that was cut; `kv list --all` has every key")
    return listed


def _from_fields(line: int, fields: object) -> Record:
    if not isinstance(fields, dict):
        raise BadRecord(line, 'is not an object like {"key": "a", "value": "b"}')
    if not fields.keys() <= _KNOWN:
        name = next(name for name in fields if name not in _KNOWN)
        hint = did_you_mean(name, FIELDS) or f" ({', '.join(FIELDS)})"
        raise BadRecord(line, f'there is no field "{name}" in a record{hint}')
    record = checked_record(line, fields.get("key"), _value(line, fields), fields)
    return record._replace(is_leased=True) if fields.get("lease") else record


def _value(line: int, fields: Mapping[str, object]) -> bytes:
    if ("value" in fields) == ("value_base64" in fields):
        raise BadRecord(line, 'needs either "value" or "value_base64"')
    if "value" in fields:
        value = fields["value"]
        if isinstance(value, str):
            return value.encode(errors="surrogatepass")
        try:
            return exact_json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()
        except UnicodeEncodeError:
            raise BadRecord(line, "the value holds half a character (a lone surrogate)") from None
    try:
        return base64.b64decode(str(fields["value_base64"]), validate=True)
    except binascii.Error as error:
        raise BadRecord(line, f"value_base64 is not base64: {error}") from None


def checked_record(line: int, key: object, value: bytes, times: Mapping[str, object]) -> Record:
    """Validate a record as a node would, so that errors can name the line."""
    if not isinstance(key, str) or not key:
        raise BadRecord(line, f"the key must be a non-empty string: {key!r}")
    try:
        key_bytes = len(key.encode())
    except UnicodeEncodeError:
        raise BadRecord(line, "the key holds half a character (a lone surrogate)") from None
    if key_bytes > KEY_BYTES_MAX:
        raise BadRecord(line, f"the key has {key_bytes} bytes, more than {KEY_BYTES_MAX}")
    if len(value) > VALUE_BYTES_MAX:
        raise BadRecord(line, f"the value has {len(value)} bytes, more than {VALUE_BYTES_MAX}")
    ttl_ms, expires_ms = times.get("ttl_ms"), times.get("expires_ms")
    if (ttl := times.get(TTL)) is not None:
        if ttl_ms is not None:
            raise BadRecord(line, "give either ttl or ttl_ms, not both")
        try:
            ttl_ms = parse_duration(str(ttl))
        except ValueError as error:
            raise BadRecord(line, f"ttl: {error}") from None
    plain = "without quotes or a point"
    if ttl_ms is not None and not (type(ttl_ms) is int and 1 <= ttl_ms <= TTL_MS_MAX):
        raise BadRecord(
            line, f"ttl_ms must be a number from 1 to {TTL_MS_MAX}, {plain}: {ttl_ms!r}"
        )
    if expires_ms is not None and not (type(expires_ms) is int and 0 < expires_ms <= CLOCK_MS_MAX):
        raise BadRecord(
            line, f"expires_ms must be a number of milliseconds, {plain}: {expires_ms!r}"
        )
    return Record(line, key, value, ttl_ms, expires_ms)
