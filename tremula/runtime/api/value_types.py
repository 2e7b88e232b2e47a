"""Decode data that has no content type, such as the value of a key, by an annotation."""

import re
from contextlib import suppress
from functools import lru_cache
from types import NoneType
from typing import Any, Final

from tremula.events.publisher import decode_content
from tremula.values.typed_json import hints
from tremula.values.typed_json.decoding import decode_complete

_COUNTER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_BINARY: Final = (bytes, bytearray, memoryview)


class ValueType:
    """Decodes bytes as one annotation, which decides whether b"123" is a number or a string."""

    def __init__(self, hint: Any) -> None:
        self.hint = hint
        alternatives = [kind for kind, _ in hints.alternatives(hint)]
        kinds = [kind for kind in alternatives if kind is not NoneType]
        self._is_optional = NoneType in alternatives
        self.is_bytes = set(kinds) == {bytes}
        self._binary = next((kind for kind in kinds if issubclass(kind, _BINARY)), None)
        self._is_text = all(issubclass(kind, str) for kind in kinds)
        self._is_binary = kinds == [self._binary]

    def decode(self, body: bytes) -> Any:
        """Return the value. For a union with bytes, the other types are tried first. Hot path.

        Raises TypeError or ValueError, or whatever the validator of a model does.
        """
        if self.hint is int and _COUNTER.fullmatch(body):  # as JSON, but several times as fast
            return int(body)
        if self._binary is None:
            return self._parse(body)
        if not self._is_binary:
            with suppress(TypeError, ValueError):
                value = self._parse(body)
                if not isinstance(value, _BINARY):  # only bytes inside JSON are base64
                    return value
        return self._binary(body)

    def decode_stored(self, body: bytes) -> Any:
        """Decode the value of a key, which may be None under any type. Hot path."""
        if body != b"null":
            return self.decode(body)
        if not self._is_optional:
            with suppress(TypeError, ValueError):  # the string "null" has the same bytes
                return self.decode(body)
        return None

    def _parse(self, body: bytes) -> Any:
        """Try the body as JSON and as plain text. Text comes first if the type is a string."""
        if self._is_text:
            with suppress(TypeError, ValueError):  # an enum's member may also be written as JSON
                return decode_complete(body.decode(), self.hint)
        try:
            return decode_complete(decode_content(body, None), self.hint, body)
        except TypeError, ValueError:
            if not body.lstrip().startswith((b"{", b"[")):
                with suppress(TypeError, ValueError):
                    return decode_complete(body.decode(), self.hint)
            raise


_of_class: Final = lru_cache(256)(ValueType)  # other annotations may be unhashable


def decode_value(key: str, body: bytes, hint: Any) -> Any:
    """Return the value of a key as a type. Raises ValueError if it does not fit. Hot path."""
    value_type = _of_class(hint) if isinstance(hint, type) else ValueType(hint)
    try:
        return value_type.decode_stored(body)
    except (TypeError, ValueError) as error:
        name = getattr(hint, "__name__", hint)
        raise ValueError(f'the value of the key "{key}" does not fit {name}: {error}') from None
