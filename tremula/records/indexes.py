"""The definitions of secondary indexes, and the keys in which a collection stores them.

    SUBSPACE records#ID               the value of a record
    SUBSPACE index#NAME#VALUE#ID      an entry of an index; its value is the ID
    SUBSPACE index#NAME#VALUE#        the same in a unique index
    SUBSPACE backfill#NAME#           the ID of the last record that a backfill has covered
    SUBSPACE schema#                  the indexes that every writer must maintain

NAME is a string; ID and VALUE are packed tuples. The additional `#` after VALUE keeps values of
different lengths apart, and sorts a value before its extensions. This is a stored format.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, Final, NamedTuple, Protocol

from tremula.effects import Effect, delete, put
from tremula.errors import Malformed, Rejected
from tremula.limits.keys import KEY_BYTES_MAX
from tremula.protocol import prefix_range, raises_malformed
from tremula.records.tuples import END, Element, Key, Subspace, unpack

BUILDING: Final = "building"  # maintained by writers, but older records may be missing
READY: Final = "ready"
DROPPING: Final = "dropping"  # no longer maintained; its entries are being deleted

Schema = dict[str, dict[str, Any]]
"""Maps the name of an index to `{"unique": bool, "state": str}`."""


@dataclass(frozen=True, slots=True)
class Index:
    """A secondary index.

    `function` takes a record's value and returns what to index it by: an element or a tuple, a list
    or set of those for several entries, or None for no entry. It must depend only on its argument.
    """

    name: str  # identifies the index in queries
    function: Callable[[Any], Any]  # returns what to index a value by
    _: KW_ONLY
    unique: bool = False  # refuse a second record with the same indexed value


class Record(NamedTuple):
    """A record of a collection."""

    id: tuple[Element, ...]  # its primary key
    value: Any  # the decoded value
    revision: int  # the revision of its last write; 0 in a store, which compares values


class Violation(NamedTuple):
    """A record that has the same value in a unique index as the record `owner`."""

    index_name: str  # the unique index
    value: tuple[Element, ...]  # the duplicate value
    id: tuple[Element, ...]  # the record that conflicts
    owner: tuple[Element, ...]  # the record that has the index entry


@dataclass(eq=False)
class UniqueViolation(Rejected):
    """A write or a backfill found a value twice in a unique index."""

    violations: list[Violation] = field(default_factory=list)  # the conflicts that were found

    @classmethod
    def listing(cls, violations: list[Violation]) -> UniqueViolation:
        """Create the error, with a message that describes the first violation."""
        name, value, record_id, owner = violations[0]
        more = f" (and {len(violations) - 1} more)" if len(violations) > 1 else ""
        detail = f'records {owner} and {record_id} both have {value} in the index "{name}"{more}'
        return cls("unique_violation", detail, violations)


class Codec(Protocol):
    """Converts values to and from their stored form, as the modules `json` and `msgpack` do."""

    def dumps(self, value: Any, /) -> bytes | str: ...

    def loads(self, data: bytes, /) -> Any: ...


class KeyEntry(Protocol):
    """A stored key."""

    @property
    def key(self) -> str: ...
    @property
    def value(self) -> bytes | None: ...
    @property
    def mod_revision(self) -> int: ...


class Transaction(Protocol):
    """The reads and the writes of one operation on a collection."""

    writes: list[Effect]

    async def get(self, *keys: str) -> Mapping[str, KeyEntry]:
        """Return those of the keys that exist, and make the commit depend on all of them."""

    async def is_empty(self, bounds: tuple[str, str]) -> bool:
        """Return whether a range has no keys."""


class Layout:
    """Maps the records and indexes of one collection to keys."""

    def __init__(self, space: Subspace | Key, indexes: Iterable[Index], codec: Codec) -> None:
        self.space = space if isinstance(space, Subspace) else Subspace(space)
        self.records = self.space["records"]
        self.schema_key = self.space.pack("schema")
        self.codec = codec
        self.indexes: dict[str, Index] = {}
        for index in indexes:
            if not isinstance(index, Index) or not isinstance(index.name, str):
                raise Malformed(f'expected an index like Index("email", function), got {index!r}')
            if index.name in self.indexes:
                raise Malformed(f'two indexes are named "{index.name}"')
            self.indexes[index.name] = index

    def index(self, name: str) -> Index:
        """Return a declared index. Raises Malformed."""
        if name not in self.indexes:
            raise Malformed(f"there is no index {name!r}; declared: {list(self.indexes)}")
        return self.indexes[name]

    async def read_schema(self, txn: Transaction) -> Schema:
        """Read the schema, or add its creation to the transaction."""
        found = await txn.get(self.schema_key)
        schema: Schema = {}
        if not found and await txn.is_empty(self.records.range()):
            for index in self.indexes.values():  # without records there is nothing to backfill
                schema[index.name] = {"unique": index.unique, "state": READY}
        elif found := found or await txn.get(self.schema_key):  # the first record may be new
            return dict(json.loads(found[self.schema_key].value or b""))
        self.write_schema(txn, schema)
        return schema

    def write_schema(self, txn: Transaction, schema: Schema) -> None:
        """Add a change of the schema to a transaction."""
        txn.writes.append(put(self.schema_key, json.dumps(schema, sort_keys=True)))

    def maintained(self, schema: Schema) -> list[Index]:
        """Return the indexes that a write must update. Raises Rejected if one is not declared."""
        names = [name for name, stored in schema.items() if stored["state"] != DROPPING]
        for name in names:
            is_unique = schema[name]["unique"]
            if name not in self.indexes or self.indexes[name].unique != is_unique:
                raise Rejected(
                    "index_mismatch",
                    f'the collection {self.space.prefix} has the index "{name}" with unique='
                    f"{is_unique}; declare it that way, or remove it with drop_index",
                )
        return [self.indexes[name] for name in names]

    async def ready_index(self, txn: Transaction, name: str) -> Index:
        """Return an index that covers all records. Raises Rejected."""
        index = self.index(name)
        stored = (await self.read_schema(txn)).get(name)
        if stored is None or stored["state"] != READY:
            raise Rejected(
                "index_not_ready",
                f'the index "{name}" does not cover all records; run backfill("{name}") first',
            )
        self.maintained({name: stored})
        return index

    def unenforced(self, schema: Schema) -> Iterator[str]:
        """Yield warnings and no error, because writers declare an index before its backfill."""
        for name, index in self.indexes.items():
            if index.unique and not (name in schema and schema[name]["state"] == READY):
                yield (
                    f'the unique index "{name}" of {self.space.prefix} allows duplicates until'
                    f' backfill("{name}") is done'
                )

    def order(self, index: str | None) -> Subspace:
        """Return the subspace of an index's entries, or else that of the records."""
        return self.records if index is None else self.space["index", index]

    def value_range(self, index: str, value: Key) -> tuple[str, str]:
        """Return the bounds of the entries that have exactly this value."""
        return prefix_range(self.space["index", index].pack(value) + END)

    async def prepare_entries(
        self, txn: Transaction, schema: Schema, key: str, old: KeyEntry | None, data: bytes | None
    ) -> tuple[list[Violation], list[str]]:
        """Add the changes of a record's index entries to a transaction.

        Return the violations, and the ready indexes that lack an entry for the old value.
        """
        owner = self.owner(key)
        before: dict[str, str] = {}  # the name of each entry's index
        after: dict[str, Index] = {}
        for index in self.maintained(schema):
            try:
                keys = [] if old is None else self.entry_keys(key, old.value or b"", index)
                before |= dict.fromkeys(keys, index.name)
            except Exception:
                # A record that stops the backfill has no entries, and must remain correctable.
                if schema[index.name]["state"] == READY:
                    raise
            if data is not None:
                after |= dict.fromkeys(self.entry_keys(key, data, index), index)
        # Until a backfill is complete, an old entry may be missing or belong to another record.
        obsolete = [each for each in before if each not in after]
        entries = await txn.get(*obsolete, *after)
        owned = {each for each, entry in entries.items() if entry.value == owner}
        txn.writes += [delete(each) for each in obsolete if each in owned]
        txn.writes += [put(each, owner) for each in after if each not in entries]
        violations = [
            self.violation(index, key, entries[each])
            for each, index in after.items()
            if each in entries and each not in owned
        ]
        lacking = [name for each, name in before.items() if each not in owned]
        return violations, [name for name in lacking if schema[name]["state"] == READY]

    @raises_malformed
    def encode(self, value: Any) -> bytes:
        """Return the stored form of a record's value. Raises HazardError if it is unreadable."""
        dumped = self.codec.dumps(value)
        data = dumped.encode() if isinstance(dumped, str) else dumped
        if self.codec is not json:
            self._read_back(value, data)
        return data

    def _read_back(self, value: Any, data: bytes) -> None:
        from tremula.jobs.payloads import report_unreadable
        from tremula.values.typed_json.records import is_record  # slow to import

        if is_record(value):
            try:
                self.codec.loads(data)
            except Exception as error:  # validators may raise anything
                report_unreadable(type(value), error)

    def updated(self, old: KeyEntry | None, function: Callable[[Any], Any]) -> bytes | None:
        """Call the function of `update`, and encode its result. None leaves a record missing."""
        value = function(None if old is None else self.record(old).value)
        if value is None and old is not None:
            raise TypeError("the function of update must return the new value, got None")
        return None if value is None else self.encode(value)

    def record(self, entry: KeyEntry) -> Record:
        """Decode a stored record."""
        value = self.codec.loads(entry.value or b"")
        return Record(self.records.unpack(entry.key), value, entry.mod_revision)

    def owner(self, record_key: str) -> bytes:
        """Return the value of a record's index entries."""
        return record_key.removeprefix(self.records.prefix).encode()

    def record_key(self, entry: KeyEntry) -> str:
        """Return the key of the record that an index entry or a cursor points to."""
        return self.records.prefix + (entry.value or b"").decode()

    def entry_keys(self, record_key: str, data: bytes, index: Index) -> list[str]:
        """Return the keys of a record's entries in an index."""
        suffix = "" if index.unique else record_key.removeprefix(self.records.prefix)
        space = self.space["index", index.name]
        try:
            found = index.function(self.codec.loads(data))
            keys = {
                space.pack(value) + END + suffix
                for value in (found if isinstance(found, list | set | frozenset) else [found])
                if value is not None and not (isinstance(value, tuple) and None in value)
            }
            if any(len(key.encode()) > KEY_BYTES_MAX for key in keys):
                raise Malformed(
                    f'a key of the index "{index.name}" would exceed {KEY_BYTES_MAX} bytes; index '
                    "a hash or the beginning of the value"
                )
        except Exception as error:
            error.add_note(f'while computing the index "{index.name}" for the record {record_key}')
            raise
        return sorted(keys)

    def violation(self, index: Index, record_key: str, taken: KeyEntry) -> Violation:
        """Describe a record's claim to an entry of a unique index that another record owns."""
        value = self.space["index", index.name].unpack(taken.key.removesuffix(END))
        owner = unpack((taken.value or b"").decode())
        return Violation(index.name, value, self.records.unpack(record_key), owner)
