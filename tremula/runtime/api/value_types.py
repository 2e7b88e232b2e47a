"""Decode data that has no content type, such as the value of a key, by an annotation."""

from contextlib import suppress
from types import NoneType
from typing import Any

from tremula.events.publisher import decode_content
from tremula.values.typed_json import hints
from tremula.values.typed_json.decoding import decode_complete


class ValueType:
    """An annotation. Only that says whether "123" is a number or a string."""

    def __init__(self, hint: Any) -> None:
        self.hint = hint
        kinds = {kind for kind, _ in hints.alternatives(hint)} - {NoneType}
        self.is_bytes = kinds == {bytes}
        self._is_text = kinds == {str}

    def decode(self, body: bytes) -> Any:
        """Raises TypeError or ValueError, or whatever the validator of a model does. Hot path."""
        if self.is_bytes:
            return body
        if self._is_text:
            return decode_complete(body.decode(), self.hint)
        try:
            return decode_complete(decode_content(body, None), self.hint)
        except (TypeError, ValueError):
            if not body.lstrip().startswith((b"{", b"[")):
                with suppress(TypeError, ValueError):
                    return decode_complete(body.decode(), self.hint)
            raise
