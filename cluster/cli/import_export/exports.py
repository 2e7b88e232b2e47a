"""Parse the output of `consul kv export` and of `etcdctl get -w json`.

    [{"key": "app/a", "flags": 0, "value": "MQ=="}]
    {"header": {...}, "kvs": [{"key": "L2E=", "value": "MQ==", "lease": 7}], "count": 1}

Both can be of any size, and etcdctl writes a single line, so they are read one key at a time.

Both encode values in base64, while our own records have plain values under the same field names.
`detect` tells them apart by the start of the file, and `ExportReader` converts an export to
records.
"""

import base64
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import Any, Final

from cluster.cli.import_export.documents import Document, TextCursor
from cluster.cli.import_export.lines import BadRecord
from cluster.cli.import_export.records import Record, checked_record

CONSUL: Final = "consul"
ETCD: Final = "etcd"
EXAMPLES_MAX: Final = 5  # keys that a warning names
_SHOWN_CHARS_MAX: Final = 80
_UNSET: Final = (None, 0, "0")  # the HTTP API of etcd writes numbers as strings
SAMPLE_CHARS_MAX: Final = 8 << 20  # of records that may be Consul's or ours
_SAMPLE_RECORDS_MAX: Final = 100  # outside an array, where a slow pipe may send them
_OWN_START: Final = '{"key": "'  # of `kv export`; Consul and jq space their output differently
_AMBIGUOUS: Final = (
    "has a value that looks like base64; pass --format consul to decode the values, or "
    "--format ndjson to store them as they are"
)
# Fields that reveal the source of a file. None stands for our own `kv list --json`.
_MARKERS: Final = {
    **dict.fromkeys(("flags", "namespace", "partition"), CONSUL),
    **dict.fromkeys(("header", "kvs"), ETCD),
    "entries": None,
}
_FIELDS: Final = {
    CONSUL: {"key", "value", "flags", "namespace", "partition"},
    ETCD: {"key", "value", "lease", "create_revision", "mod_revision", "version"},
}
_WARNINGS: Final = {
    "flags": "imported without their Consul flags",
    "namespace": "imported without their Consul namespace or partition",
    "replaced": "named with U+FFFD, which Consul exports in place of bytes that are not UTF-8",
    "leased": "skipped because they have a lease (--keep-leased --restart imports them)",
    "permanent": "imported without their lease, so they never expire",
    "invalid": "skipped because they cannot be stored",
}


def detect(chunks: Iterator[str], warn: Callable[[str], None]) -> tuple[str | None, Iterator[str]]:
    """Return CONSUL, ETCD or None, and an iterator of all the text.

    Raises BadRecord if the text is as likely to be Consul's export as our own records. If it
    is laid out like our own export, which must always import, that is only a warning.
    """
    seen: list[str] = []
    error: BadRecord | None = None

    def sample() -> Iterator[str]:
        nonlocal error
        try:
            size = 0
            while size < SAMPLE_CHARS_MAX and (chunk := next(chunks, None)) is not None:
                seen.append(chunk)
                size += len(chunk)
                yield chunk
        except BadRecord as undecodable:
            error = undecodable

    found, encoded_line = _source(TextCursor(sample()))
    if error is not None:
        raise error
    if encoded_line is not None:
        if not "".join(seen).startswith(_OWN_START):
            raise BadRecord(encoded_line, _AMBIGUOUS)
        warn(f"warning: no value is decoded, but line {encoded_line} {_AMBIGUOUS}")
    return found, chain(seen, chunks)


def _source(text: TextCursor) -> tuple[str | None, int | None]:
    """Return the source of a file, and the line of a value that leaves the source ambiguous.

    This reads records until a field reveals the source, or a value is not base64. Both results are
    None for our own records.
    """
    encoded_line = None
    with suppress(BadRecord):  # the parser of the other formats reports it
        separate = islice(iter(text.peek, ""), _SAMPLE_RECORDS_MAX)
        for _ in text.items("]") if text.consume("[") else separate:
            fields: dict[str, Any] = {}
            for name in text.members():
                if name in _MARKERS:
                    return _MARKERS[name], None
                fields[name] = text.value().value
            value = fields.get("value")
            if value is not None and _decoded(value) is None:
                return None, None
            if "mod_revision" in fields and _looks_encoded(fields.get("key")):
                return ETCD, None  # the items of `kvs`, without the response around them
            if not fields.keys() <= _FIELDS[CONSUL]:
                return None, None
            if encoded_line is None and _looks_encoded(value):
                encoded_line = text.line
    return None, encoded_line


def _decoded(text: object) -> bytes | None:
    try:
        return base64.b64decode(text, validate=True)  # type: ignore[arg-type]  # or TypeError
    except TypeError, ValueError:
        return None


def _looks_encoded(text: Any) -> bool:
    """Return whether a string is base64 that has padding, or decodes to printable text.

    That excludes words such as "true", which are valid base64 by chance.
    """
    if not (data := _decoded(text)):
        return False
    words = "".join(data.decode(errors="surrogateescape").split())
    return text.endswith("=") or words.isprintable()


class ExportReader:
    """Reads one export, and keeps track of everything that is not imported as it was."""

    def __init__(self, *, keeps_leased: bool = False, skips_invalid: bool = False) -> None:
        self._keeps_leased = keeps_leased
        self._skips_invalid = skips_invalid
        self._counts: Counter[str] = Counter()
        self._examples: dict[str, list[str]] = {}
        self._namespace: tuple[object, object] | None = None
        self._lacks_values: bool | None = None  # None until the first key of etcd

    @property
    def skipped(self) -> int:
        """The number of keys that were left out."""
        return self._counts["leased"] + self._counts["invalid"]

    def warnings(self) -> list[str]:
        """Describe what was left out or changed."""
        found = []
        for reason, count in self._counts.items():
            rest = f" and {count - EXAMPLES_MAX} more" if count > EXAMPLES_MAX else ""
            found.append(f"keys {_WARNINGS[reason]}: {', '.join(self._examples[reason])}{rest}")
        if self._lacks_values:
            found.append("all values are empty; if you exported with --keys-only, export again")
        return found

    def read(self, source: str, chunks: Iterator[str]) -> Iterator[Record]:
        """Yield the records of an export from CONSUL or ETCD. Raises BadRecord."""
        text = TextCursor(chunks)
        if not text.peek():  # even the export of an empty store has brackets
            raise BadRecord(text.line, f"is empty; check that the export from {source} succeeded")
        for line, _, fields in _consul_keys(text) if source == CONSUL else _etcd_keys(text):
            if not isinstance(fields, dict) or not isinstance(fields.get("key"), str):
                raise BadRecord(line, f'is not an object with a "key", as {source} exports it')
            if unknown := sorted(fields.keys() - _FIELDS[source]):
                raise BadRecord(line, f'an export of {source} has no field "{unknown[0]}"')
            record = self._consul(line, fields) if source == CONSUL else self._etcd(line, fields)
            if record is not None:
                yield record

    def filter_leased(self, records: Iterator[Record]) -> Iterator[Record]:
        """Treat the leased keys in Tremula's own exports like those of etcd."""
        return (
            each for each in records if not each.is_leased or self._admit_leased(each.key.encode())
        )

    def _consul(self, line: int, fields: dict[str, Any]) -> Record | None:
        key = fields["key"].encode(errors="surrogatepass")
        namespace = fields.get("namespace") or "default", fields.get("partition") or "default"
        if self._namespace not in (None, namespace):
            raise BadRecord(line, "starts another namespace or partition; import each separately")
        self._namespace = namespace
        record = self._record(line, key, fields)
        if record is not None:
            if fields.get("flags") not in _UNSET:
                self._warn("flags", key)
            if namespace != ("default", "default"):
                self._warn("namespace", key)
            if "\ufffd" in record.key:
                self._warn("replaced", key)
        return record

    def _etcd(self, line: int, fields: dict[str, Any]) -> Record | None:
        key = _decode_base64(line, "the key", fields["key"])
        self._lacks_values = self._lacks_values is not False and "value" not in fields
        if fields.get("lease") not in _UNSET and not self._admit_leased(key):
            return None
        return self._record(line, key, fields)

    def _admit_leased(self, key: bytes) -> bool:
        """Return whether to import a leased key. Nothing would ever delete it here."""
        self._warn("permanent" if self._keeps_leased else "leased", key)
        return self._keeps_leased

    def _record(self, line: int, key: bytes, fields: dict[str, Any]) -> Record | None:
        text = fields.get("value")
        value = b"" if text is None else _decode_base64(line, f"the value of {quoted(key)}", text)
        try:
            return checked_record(line, key.decode(), value, {})
        except UnicodeDecodeError:
            problem = "the key is not UTF-8"
        except BadRecord as error:
            problem = error.detail
        if not self._skips_invalid:
            raise BadRecord(line, f"{quoted(key)}: {problem}; --skip-invalid leaves such keys out")
        self._warn("invalid", key)
        return None

    def _warn(self, reason: str, key: bytes) -> None:
        self._counts[reason] += 1
        if self._counts[reason] <= EXAMPLES_MAX:
            self._examples.setdefault(reason, []).append(quoted(key))


def _consul_keys(text: TextCursor) -> Iterator[Document]:
    """Yield the objects of one or more exports."""
    while text.peek():
        if text.consume("["):
            yield from (text.value() for _ in text.items("]"))
        else:
            yield text.value()


def _etcd_keys(text: TextCursor) -> Iterator[Document]:
    """Yield the elements of `kvs`, from one or more responses or as `jq` has extracted them."""
    while text.peek():
        if text.consume("["):
            yield from (text.value() for _ in text.items("]"))
            continue
        others: dict[str, Any] = {}
        line, has_keys = text.line, False
        for name in text.members():
            if name not in ("header", "kvs", "more", "count", *_FIELDS[ETCD]):
                raise BadRecord(text.line, f'the output of `etcdctl get` has no field "{name}"')
            if name == "kvs" and text.consume("["):
                for _ in text.items("]"):
                    has_keys = True
                    yield text.value()
            else:
                others[name] = text.value().value
        if others.keys() & _FIELDS[ETCD]:
            yield Document(line, "", others)
        if others.get("kvs") is not None:
            raise BadRecord(text.line, '"kvs" must be an array')
        if others.get("more") or (others.get("count") not in _UNSET and not has_keys):
            raise BadRecord(
                text.line, "etcd has more keys than these; export without --limit or --count-only"
            )


def _decode_base64(line: int, what: str, text: object) -> bytes:
    if (data := _decoded(text)) is None:
        raise BadRecord(line, f"{what} is not base64")
    return data


def quoted(key: bytes) -> str:
    """Quote the start of a key for a message."""
    text = key.decode(errors="backslashreplace")
    return f'"{text[:_SHOWN_CHARS_MAX]}{"..." if len(text) > _SHOWN_CHARS_MAX else ""}"'
