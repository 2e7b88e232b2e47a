"""Tests for parsing import files as editors, spreadsheets, databases and `jq` write them."""

import gzip
import io
import json
from collections.abc import Iterator
from typing import Any

import pytest

from cluster.cli.import_export.documents import documents
from cluster.cli.import_export.lines import BadRecord, decode_chunks
from cluster.cli.import_export.records import Record, read_json, read_json_or_table, read_table
from tremula.limits.keys import KEY_BYTES_MAX, VALUE_BYTES_MAX

BLUE = [("color", b"blue"), ("name", "Zoë".encode())]


def _json(data: bytes, encoding: str | None = None) -> list[Record]:
    return list(read_json(decode_chunks(io.BytesIO(data), encoding)))


def _table(data: bytes | str, *options: Any, encoding: str | None = None) -> list[Record]:
    encoded = data.encode() if isinstance(data, str) else data
    return list(read_table(decode_chunks(io.BytesIO(encoded), encoding), *options))


def _pairs(records: list[Record]) -> list[tuple[str, bytes]]:
    return [(record.key, record.value) for record in records]


def test_values_can_be_strings_json_or_base64() -> None:
    """Strings are kept, other JSON is compacted, base64 is decoded and empty lines are skipped."""
    lines = [
        {"key": "a", "value": "é"},
        {"key": "b", "value": {"x": [1, None]}},
        {"key": "c", "value_base64": "/w==", "ttl_ms": 5},
        {"key": "d", "value": "", "mod_revision": 7, "expires_ms": 9},
        {"key": "e", "value": "", "ttl": "1h30m"},
    ]
    assert _json(b"\n" + "\n".join(map(json.dumps, lines)).encode()) == [
        Record(2, "a", "é".encode()),
        Record(3, "b", b'{"x":[1,null]}'),
        Record(4, "c", b"\xff", 5),
        Record(5, "d", b"", None, 9),
        Record(6, "e", b"", 5_400_000),
    ]


@pytest.mark.parametrize(
    "value",
    [
        '{"price":10.00,"all":[1e400,-0,1.10,0.1,12345678901234567890.123456789]}',
        "1E5",
        "9" * 5000,
        '{"text":"1.10 é","more":{"a":[],"b":2.50}}',
    ],
)
def test_numbers_keep_their_spelling(value: str) -> None:
    """JSON numbers keep their exact spelling, without rounding or normalization."""
    (record,) = _json(f'{{"key": "a", "value": {value}}}'.encode())
    assert record.value.decode() == value


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b'{"key": "a", "value": 1', "line 1: is not JSON"),
        (b"5", "is not an object like"),
        (b'{"key": "a"}', 'either "value" or "value_base64"'),
        (b'{"key": "a", "valeu": 1}', 'no field "valeu" in a record; did you mean "value"'),
        (b'{"key": 5, "value": 1}', "the key must be a non-empty string"),
        (b'{"key": "\\ud800", "value": 1}', "half a character"),
        (b'{"key": "a", "value": ["\\ud800"]}', "half a character"),
        (b'{"key": "a", "value_base64": "?"}', "is not base64"),
        (b'{"key": "a", "value": 1, "ttl_ms": 0}', "ttl_ms must be a number"),
        (b'{"key": "a", "value": 1, "ttl_ms": 5.0}', "without quotes or a point: 5.0"),
        (b'{"key": "a", "value": 1, "ttl": 60}', "ttl: expected a duration like 90s"),
        (b'{"key": "a", "value": 1, "ttl": "1h", "ttl_ms": 1}', "either ttl or ttl_ms"),
        (b'{"key": "a", "value": 1, "expires_ms": "soon"}', "expires_ms must be a number"),
        (b'{"key": "a", "value": NaN}', "NaN is not valid JSON"),
        (b'{"key": "a", "value": {"b": 1, "b": 2}}', 'the name "b" appears twice'),
        (b'{"key": "a", "key": "b", "value": 1}', 'the name "key" appears twice'),
        (b'{"key": "%s", "value": 1}' % (b"k" * (KEY_BYTES_MAX + 1)), "the key has 1025 bytes"),
        (b"[" * 100_000, "is not JSON"),
        (b'{"entries": [], "more": true}', "kv list --all"),
    ],
)
def test_invalid_json_is_reported_with_a_reason(line: bytes, reason: str) -> None:
    """An invalid JSON record stops the import with its line number and the reason."""
    with pytest.raises(BadRecord) as raised:
        _json(line)
    assert reason in str(raised.value)


@pytest.mark.parametrize(
    "text",
    [
        '{"key": "color", "value": "blue"}\r\n\r\n  {"key": "name", "value": "Zoë"}',
        '{"key": "color", "value": "blue"}\r{"key": "name", "value": "Zoë"}\r',
        '[{"key": "color", "value": "blue"},{"key": "name", "value": "Zoë"}]',
        '\n[\n  {"key": "color",\n   "value": "blue"},\n  {"key": "name", "value": "Zoë"}\n]\n',
        '{\n  "key": "color",\n  "value": "blue"\n}\n{\n  "key": "name",\n  "value": "Zoë"\n}\n',
        '{"entries": [{"key": "color", "value": "blue"}, {"key": "name", "value": "Zoë"}]}',
    ],
)
@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]
)
def test_json_layouts_and_encodings_are_accepted(text: str, encoding: str) -> None:
    """JSON lines, arrays and the output of `jq` and `kv list --json` parse in common encodings."""
    assert _pairs(_json(text.encode(encoding))) == BLUE


class _ChunkedStream(io.BytesIO):
    """A stream that returns only a few bytes per read, like a pipe."""

    def read1(self, size: int | None = -1, /) -> bytes:
        return super().read1(7)


def test_array_is_parsed_incrementally() -> None:
    """An array parses from small chunks, and each value reports the line on which it starts."""
    data = json.dumps([{"n": n, "text": "é" * n} for n in range(50)], indent=1, ensure_ascii=False)
    found = list(documents(decode_chunks(_ChunkedStream(data.encode()))))
    assert [each.value for each in found] == json.loads(data)
    assert [each.line for each in found] == [2 + 4 * n for n in range(50)]
    assert json.loads(found[3].text) == found[3].value


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ('[{"key": "a", "value": 1}\n{"key": "b", "value": 1}]', "line 2: is not JSON: a comma"),
        ('[{"key": "a", "value": 1},\n', "line 2: the array has no closing bracket"),
        ('[{"key": "a", "value": 1},\n{"key": "b", ', "line 2: is not JSON"),
        ('[{"key": "a", "value": 1}]\n{"key": "b"}', "line 2: follows the end"),
    ],
)
def test_records_before_a_syntax_error_are_yielded(text: str, reason: str) -> None:
    """Array items before a syntax error are yielded before the error, as with JSON lines."""
    records = read_json(decode_chunks(io.BytesIO(text.encode())))
    assert next(records).key == "a"
    with pytest.raises(BadRecord, match=reason):
        next(records)


TABLE = [["key", "value"], ["color", "blue"], ["name", "Zoë"]]


def _written(rows: list[list[str]], separator: str = ",", end: str = "\n") -> str:
    return "".join(separator.join(row) + end for row in rows)


@pytest.mark.parametrize(
    "text",
    [
        _written(TABLE),
        _written(TABLE, ";"),
        _written(TABLE, "\t"),
        _written(TABLE, end="\r\n"),
        _written(TABLE, end="\r"),
        _written(TABLE, ", "),
        _written(TABLE, " ; "),
        _written(TABLE, end=",\n"),  # a trailing empty column
        _written(TABLE, ";", end=";;\n") + ";;;\n;;;\n",
        "sep=;\n" + _written(TABLE, ";"),
        "Colours of 2026,\n,\n" + _written(TABLE),
        "\n  \n" + _written([["KEY", "Value "], *TABLE[1:2], ["", ""], *TABLE[2:]]),
        '"key","value"\n"color","blue"\n"name", "Zoë"\n',
        _written([["value", "key"], ["blue", "color"], ["Zoë", "name"]]),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_csv_dialects_and_encodings_are_accepted(text: str, encoding: str) -> None:
    """Common CSV dialects and encodings of the same table give the same records."""
    assert _pairs(_table(text.encode(encoding))) == BLUE


def test_quotes_keep_spaces_separators_and_line_ends() -> None:
    """The content of a quoted cell is preserved exactly."""
    text = 'key,value\na," x, ""y"" "\nb, z \nc,"1\r\n2"\n'
    assert _table(text) == [
        Record(2, "a", b' x, "y" '),
        Record(3, "b", b"z"),
        Record(4, "c", b"1\r\n2"),
    ]
    large = "x" * (VALUE_BYTES_MAX - 1)
    assert _table(f'key,value\na,"{large}"\n')[0].value == large.encode()


def test_csv_value_is_one_column_or_all_others() -> None:
    """The value is the value column, or else a JSON object of all the other columns."""
    people = "ID,name,age\n7,Eve,030.0\n"
    assert _pairs(_table(people, "id")) == [("7", b'{"name": "Eve", "age": "030.0"}')]
    assert _pairs(_table(people, "id", "Age")) == [("7", b"030.0")]
    both = "key,value,unit\nheight,5,m\n"
    assert _pairs(_table(both, "key", "value")) == [("height", b"5")]
    assert _pairs(_table("key|value\na;b|c,d\n", "key", None, "|")) == [("a;b", b"c,d")]
    assert _pairs(_table(both, "key", "*")) == [("height", b'{"value": "5", "unit": "m"}')]


def test_csv_columns_set_the_expiry() -> None:
    """The columns `ttl_ms` and `expires_ms` set a key's expiry, and an empty cell means none."""
    assert _table("key,value,TTL_MS,expires_ms\na,1,5000,\nb,2,,1800000000000\nc,3,,\n") == [
        Record(2, "a", b"1", 5000),
        Record(3, "b", b"2", None, 1_800_000_000_000),
        Record(4, "c", b"3"),
    ]


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        ("", 'no column "key" (the header has none)'),
        ("id;value\n", 'no column "key" (the header has id, value)'),
        ("key,value\na\n", "line 2: has 1 columns"),
        ("key,value\na,b,c\n", "line 2: has 3 columns, the header has 2"),
        ('key,value\na,b\n"a" b,c\n', "line 3: is not CSV: ' b' follows a closing quote"),
        ('key,value\na,b\n"a" ,c\n', "line 3: is not CSV: a space follows a closing quote"),
        ('key;value\na;b\nc; "d"";"\t\n', "line 3: is not CSV: a tab follows a closing quote"),
        ('key,value\na,b\n"a,c\nd,e\n', "line 3: is not CSV"),
        ("Key\nkey;value\n", "line 1: there is no column but the key"),
        ("key,value_base64\n", "is for JSON"),
        ("key,key,value\n", 'line 1: columns 1 and 2 are both named "key"'),
        ("key,value,value\n", 'columns 2 and 3 are both named "value"'),
        ("key,name,size,name\n", 'columns 2 and 4 are both named "name"'),
        ("key,value,unit\n", 'line 1: is "unit" a part of the value?'),
        (",key,value\n0,a,b\n", "line 2: column 1 has a value and no name"),
        ("color,blue\nkey,value\n", "line 1: is above the header (line 2)"),
        ("key,value,ttl_ms\na,b,5000.0\n", "line 2: ttl_ms must be a whole number: '5000.0'"),
        ("key,value\n,b\n", "line 2: the key must be a non-empty string"),
    ],
)
def test_invalid_csv_is_reported_with_a_reason(data: str, reason: str) -> None:
    """An ambiguous or invalid table is rejected with the location and the reason."""
    with pytest.raises(BadRecord) as raised:
        _table(data)
    assert reason in str(raised.value)


def test_encoding_can_be_specified() -> None:
    """Input that is not UTF-8 is rejected with its line number unless an encoding is given."""
    data = _written(TABLE).encode("latin-1")
    with pytest.raises(BadRecord, match=r'line 3: is not UTF-8 text .*"name,Zoë"'):
        _table(data)
    assert _pairs(_table(data, encoding="cp1252")) == BLUE
    assert _pairs(_table(_written(TABLE).encode("utf-8-sig"), encoding="cp1252")) == BLUE
    for data in (b"PK\x03\x04 a workbook", gzip.compress(b"key,value\n")):
        with pytest.raises(BadRecord, match="unpack an archive"):
            _table(data)


def test_format_is_detected_from_the_content() -> None:
    """Input without a file extension, such as stdin, is detected as JSON or CSV by its start."""

    def read(text: str) -> Iterator[Record]:
        return read_json_or_table(decode_chunks(io.BytesIO(text.encode())), read_table)

    assert [record.key for record in read('\n[{"key": "a", "value": 1}]')] == ["a"]
    assert [record.key for record in read("\nkey;value\na;1\n")] == ["a"]


def test_csv_ttl_column_accepts_durations() -> None:
    """A `ttl` column is a duration next to an implicit `value` column, and otherwise ordinary
    data."""
    assert _table("Key;Value;TTL\na;1;1h\nb;2;\n") == [
        Record(2, "a", b"1", 3_600_000),
        Record(3, "b", b"2"),
    ]
    names = "key,ttl,address\nwww,3600,10.0.0.7\n"
    assert _table(names) == [Record(2, "www", b'{"ttl": "3600", "address": "10.0.0.7"}')]
    assert _table("key,value,ttl\na,1,1h\n", "key", "value") == [Record(2, "a", b"1")]
