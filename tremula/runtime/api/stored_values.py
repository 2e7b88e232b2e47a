"""Keep the fields that a class does not know from a transaction's `get` to its `put` (ADR 0100).

During a deploy, old code may read `{"name": ..., "email": ...}` into a class that has only `name`,
and write it back. That would lose `email`. So `decode` remembers the unknown fields of a read,
and `to_put` adds them again if the key is written with the same class. If they would go to another
object or be dropped, and the put has not asked for that, it raises `PutPostponed`.
"""

import json
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from tremula.jobs.payloads import encode_value
from tremula.runtime.api.postponement import PutPostponed
from tremula.runtime.api.value_types import decode_value
from tremula.values import hazards, typed_json, zoned_json
from tremula.values.hazards import Hazard
from tremula.values.typed_json.changes import log
from tremula.values.typed_json.restoration import Addition, Restoration, is_like
from tremula.values.typed_json.trees import Node, tree_of
from tremula.values.typed_json.unknown_fields import (
    FieldName,
    Finder,
    Original,
    Unknown,
    names_of,
)

if TYPE_CHECKING:  # most programs never need it
    from tremula.records.indexes import Codec

_WITHOUT_CLASSES: Final = (int, Any, str, bytes, float, bool, dict, list)
_LOGGED_FIELDS_MAX: Final = 100  # of one class, because the names may be data
_REPORTED_FIELDS_MAX: Final = 5

_INHERITED: Final = (
    "a put gives unknown fields to another object than the one that was read, or to one that a"
    " validator may have replaced: pass keep_unknown=True if it is the same record, or"
    " keep_unknown=False if it is a new one"
)
_DROPPED: Final = (
    "a put drops unknown fields: to keep them, change the objects that were read instead of"
    " replacing them, or pass keep_unknown=False to drop all"
)
_NOT_CARRIED: Final = (
    "a put drops unknown fields of an object from another key or an earlier value: pass"
    " keep_unknown=True to keep them, or keep_unknown=False"
)
_RETURNED: Final = (
    "a returned put drops unknown fields: use store.put, which keeps them unless you pass"
    " keep_unknown=False"
)
_UNPAIRED: Final = (
    "a put may drop or misplace unknown fields that a validator, a serializer, a constructor or an"
    " AliasPath has separated from their record: to keep them, let it change records instead of"
    " constructing new ones, or get and put the value as a dict; or pass keep_unknown=False"
)
_NOT_READ: Final = (
    "a put with keep_unknown=True keeps nothing unless its transaction has read the value as a"
    " class: call store.get(key, TheClass) first"
)
_NOT_ENCODED: Final = (
    "the codec of a collection drops unknown fields of a record that was read: let its class keep"
    " them, as pydantic's extra='allow' does, or pass keep_unknown=False"
)


@dataclass(slots=True, eq=False)
class _Read:
    hint: Any
    body: bytes
    tree: Node
    finder: Finder
    _original: Original | None = None

    def original(self) -> Original:
        """Return the unknown fields. The first call may run validators again."""
        if self._original is None:
            self._original = self.finder.original(self.tree)
        return self._original


class StoredValues:
    """The typed reads of one transaction that found unknown fields."""

    def __init__(self, *, can_postpone: bool = False) -> None:
        self._can_postpone = can_postpone
        self._reads: dict[str, list[_Read]] = {}
        self._sources: dict[int, _Read] = {}  # of all keys, by the identity of each record
        self._has_typed_read = False
        self.postponed: PutPostponed | None = None  # kept, because the function may catch it

    def decode(self, key: str, body: bytes | None, hint: Any) -> Any:
        """Return the value of a key as a type. Raises ValueError if it does not fit. Hot path."""
        if hint in _WITHOUT_CLASSES:
            return None if body is None else decode_value(key, body, hint)
        self._has_typed_read = True
        if body is None:
            return None
        value, read = self._read(key, body, hint)
        if read:
            _log_once(key, read.finder.names())
        return value

    def to_put(self, key: str, value: object, keep_unknown: bool | None) -> object:
        """Return the value, or its bytes with the unknown fields that were read. Hot path."""
        if keep_unknown and not self._has_typed_read:
            self._report(_NOT_READ)
        if not (self._sources or key in self._reads):
            return value
        body = encode_value(value)
        reads = self._reads.get(key, [])
        if keep_unknown is False:
            for read in self._reads.pop(key, ()):
                for node in read.tree.walk():
                    self._sources.pop(id(node.value), None)
            return body
        alike = [each for each in reads if is_like(value, each.tree.value)]
        if reads and _is_plain(value):
            if keep_unknown:
                self._report_missing(_DROPPED, reads[-1], body)
        else:
            body = self._with_unknown_fields(key, value, body, alike, keep_unknown)
            if reads and not alike:
                self._report_missing(_DROPPED, reads[-1], body)
        self._reads[key] = list(alike)
        for read in reads:
            if read not in alike:  # a put with its class must not undo this one
                with suppress(Exception):  # the new value need not fit that class
                    self._read(key, body, read.hint)
        return body

    def forget(self, key: str) -> None:
        """Drop the unknown fields of a key that is deleted."""
        self._reads.pop(key, None)

    def check_returned(self, key: str, body: object, value: object) -> None:
        """Check that a returned `put` drops no unknown fields. `value` is None if it is unknown."""
        if not (self._reads or self._sources) or _is_plain(value):
            return
        if unknown := self._unknown_in(tree_of(value)):
            self._report(_RETURNED, names_of(unknown))
        elif reads := self._reads.get(key):
            self._report_missing(_RETURNED, reads[-1], body)

    def check_encoded(self, codec: Codec, old: bytes, new: bytes) -> None:
        """Check that the codec of a collection drops no unknown fields of a record."""
        if codec is json or not _count_names(old) - _count_names(new):
            return
        try:
            _, read = StoredValues()._read("", old, type(codec.loads(old)))
        except Exception:  # the codec has a format of its own
            return
        if read:
            self._report_missing(_NOT_ENCODED, read, new)

    def _report_missing(self, message: str, read: _Read, body: object) -> None:
        """Report the unknown fields of a read, unless the new body has them too."""
        lost = _count_names(read.body) - _count_names(body)
        missing = [(kind, name) for kind, name in names_of(read.original().unknown) if name in lost]
        if missing:
            self._report(message, missing)

    def _report(self, message: str, names: Iterable[FieldName] = ()) -> None:
        """Raises PutPostponed, or HazardError outside a transaction, unless `strict = false`."""
        described = sorted({f"{name!r} in {kind.__name__}" for kind, name in names})
        fields = ", ".join(described[:_REPORTED_FIELDS_MAX])  # their names may be data
        # A function logs each kind once, and a copy that is harmless must not hide a loss.
        kind = "unknown_fields" if message is _INHERITED else "lost_fields"
        if self._can_postpone and hazards.is_strict():
            self.postponed = PutPostponed(Hazard(kind, message, fields))
            raise self.postponed
        hazards.report(kind, message, detail=fields)

    def _unknown_in(self, tree: Node) -> dict[int, Unknown]:
        found = {}
        for identity in {id(node.value) for node in tree.walk()} & self._sources.keys():
            if unknown := self._sources[identity].original().unknown.get(identity):
                found[identity] = unknown
        return found

    def _read(self, key: str, body: bytes, hint: Any) -> tuple[Any, _Read | None]:
        if b"{" not in body:
            return decode_value(key, body, hint), None
        with Finder() as finder:
            value = decode_value(key, body, hint)
        tree = finder.snapshot(value, body)
        if tree is None:
            return value, None
        read = _Read(hint, body, tree, finder)
        self._reads.setdefault(key, []).append(read)
        self._sources |= {id(node.value): read for node in tree.walk() if node.is_record}
        return value, read

    def _with_unknown_fields(
        self, key: str, value: object, body: bytes, reads: list[_Read], keep_unknown: bool | None
    ) -> bytes:
        """Return `body` with the unknown fields of these reads, and report the hazards."""
        tree = tree_of(value)
        originals = [each.original() for each in reads]
        foreign = {
            identity: unknown
            for identity, unknown in self._unknown_in(tree).items()
            if not any(identity in each.unknown for each in originals)
        }
        if foreign and not keep_unknown:
            self._report(_NOT_CARRIED, names_of(foreign))
            foreign = {}
        if not (foreign or any(each.unknown or each.is_incomplete for each in originals)):
            return body
        data = zoned_json.loads(body)
        restoration = Restoration(tree, data, originals, foreign)
        own_class = type(value) if tree.is_record else None
        hint = reads[-1].hint if reads else own_class
        body, added = _add_fields(key, body, data, restoration.additions, hint)
        if originals and originals[-1].is_incomplete:
            self._report(_UNPAIRED)
        if restoration.dropped:  # before the next, which keep_unknown=True would settle
            self._report(_DROPPED, restoration.dropped)
        inherited = [each.name for each in added if each.is_inherited]
        if inherited and not keep_unknown:
            self._report(_INHERITED, inherited)
        return body


def _add_fields(
    key: str, body: bytes, data: Any, additions: list[Addition], hint: Any
) -> tuple[bytes, list[Addition]]:
    """Return `body`, whose parsed form is `data`, with unknown fields, and those that it got.

    A field is left out if it would change the decoded value. That happens when a validator renames
    an old field to a current one.
    """

    def write(chosen: list[Addition]) -> bytes:
        for each in chosen:
            each.target[each.name[1]] = each.item
        text = zoned_json.dumps(data)
        for each in chosen:
            each.target.pop(each.name[1], None)
        return text.encode(errors="backslashreplace")  # for lone surrogates

    def read_back(stored: bytes) -> object:
        try:
            return typed_json.encode(decode_value(key, stored, hint))
        except Exception:  # validators may raise anything
            return None

    complete = write(additions)
    if hint is None:  # no class is known that could read it
        return complete, additions
    found = read_back(complete)
    if found == data:
        return complete, additions
    expected = read_back(body)
    # A class that never reads the same twice cannot be checked.
    if found == expected or read_back(body) != expected:
        return complete, additions
    harmless = []
    for name in dict.fromkeys(each.name for each in additions):
        chosen = [each for each in additions if each.name == name]
        if read_back(write(chosen)) == expected:
            harmless += chosen
    return write(harmless), harmless


def _is_plain(value: object) -> bool:
    """Whether a value is a dict or a list without records, which spells out all of its fields."""
    if not isinstance(value, dict | list):
        return False
    return not any(node.is_record for node in tree_of(value).walk())


def _count_names(body: Any) -> Counter[str]:
    names: Counter[str] = Counter()
    with suppress(TypeError, ValueError, RecursionError):  # it is no JSON
        json.loads(body, object_hook=lambda members: names.update(members.keys()))
    return names


def _log_once(key: str, names: list[FieldName]) -> None:
    new = []
    for kind, name in names:
        logged = _logged_fields(kind)
        if name not in logged and len(logged) < _LOGGED_FIELDS_MAX:
            logged.add(name)
            new.append(f"{name!r} in {kind.__name__}")
    if new:
        log.warning(
            "the key %r has unknown fields, which a put with the same class keeps: %s."
            " If a field was renamed, migrate the stored values",
            key,
            ", ".join(new),
        )


@lru_cache(256)
def _logged_fields(kind: type) -> set[str]:
    return set()
