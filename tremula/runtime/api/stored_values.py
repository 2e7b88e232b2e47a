"""Keep the fields that a class does not know from a transaction's `get` to its `put` (ADR 0100).

During a deploy, old code may read `{"name": ..., "email": ...}` into a class that has only `name`,
and write it back. That would lose `email`. So `decode` remembers the stored JSON of such a read,
and `to_put` adds the unknown fields again if the key is written with the same class.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final

from tremula.effects import Effect
from tremula.jobs.payloads import encode_value
from tremula.runtime.api.value_types import decode_value
from tremula.values import typed_json, zoned_json
from tremula.values.exact_json import Number
from tremula.values.typed_json import unknown_fields
from tremula.values.typed_json.changes import log, warn_once
from tremula.values.typed_json.unknown_fields import FieldName, Original

_WITHOUT_CLASSES: Final = (int, Any, str, bytes, float, bool, dict, list)
_LOGGED_FIELDS_MAX: Final = 100  # of one class, because the names may be data


@dataclass(slots=True)
class _Read:
    hint: Any
    original: Original


class StoredValues:
    """The typed reads of one transaction that found unknown fields."""

    def __init__(self) -> None:
        self._reads: dict[str, list[_Read]] = {}

    def decode(self, key: str, body: bytes | None, hint: Any) -> Any:
        """Return the value of a key as a type. Raises ValueError if it does not fit. Hot path."""
        if body is None:
            return None
        value = decode_value(key, body, hint)
        if hint not in _WITHOUT_CLASSES:
            _log_once(key, self._remember(key, body, hint, value))
        return value

    def to_put(self, key: str, value: object) -> object:
        """Return the value, or its bytes with the unknown fields that were read. Hot path."""
        reads = self._reads.get(key)
        if not reads:
            return value
        body = encode_value(value)
        alike = [each for each in reads if each.original.is_like(value)]
        if alike:
            body = _with_unknown_fields(key, value, body, alike)
        self._reads[key] = alike
        for read in reads:
            if not read.original.is_like(value):  # a put with its class must not undo this one
                with suppress(Exception):  # the new value need not fit that class
                    self._remember(key, body, read.hint, decode_value(key, body, read.hint))
        return body

    def forget(self, key: str) -> None:
        """Drop the unknown fields of a key that is deleted."""
        self._reads.pop(key, None)

    def check_returned(self, effects: Iterable[Effect]) -> None:
        """Warn of a returned `put` that drops the unknown fields which were read. Hot path."""
        for name, arguments in effects if self._reads else ():
            if name == "put" and self._reads.get(str(arguments[0])):
                warn_once("a returned put drops the unknown fields of its key: use store.put")

    def _remember(self, key: str, body: bytes, hint: Any, value: object) -> list[FieldName]:
        if b"{" not in body:
            return []
        try:
            data = zoned_json.loads_exact(body, Number)
        except ValueError:  # it is text or bytes
            return []
        if not unknown_fields.may_exist(value, data):
            return []
        original = unknown_fields.find(value, data)
        if not original.has_unknown:
            return []
        self._reads.setdefault(key, []).append(_Read(hint, original))
        return original.names()


def _with_unknown_fields(key: str, value: object, body: bytes, reads: list[_Read]) -> bytes:
    """Return `body` with the unknown fields of these reads.

    A field is left out if it would change the decoded value. That happens when a validator renames
    an old field to a current one.
    """
    originals = [each.original for each in reads]

    def add(names: Iterable[FieldName]) -> bytes:
        data = zoned_json.loads_exact(body, Number)
        unknown_fields.restore(value, data, originals, set(names))
        return zoned_json.dumps(data).encode(errors="backslashreplace")  # for lone surrogates

    def read_back(stored: bytes) -> object:
        try:
            return typed_json.encode(decode_value(key, stored, reads[-1].hint))
        except Exception:  # validators may raise anything
            return None

    names = {name for each in originals for name in each.names()}
    complete = add(names)
    expected = read_back(body)
    # A class that never reads the same twice cannot be checked.
    if read_back(complete) == expected or read_back(body) != expected:
        return complete
    return add(name for name in names if read_back(add([name])) == expected)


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
