"""Read JSON numbers without rounding them."""

import json
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from functools import cached_property
from typing import Any, Final


class Document:
    """JSON, and the data parsed from it. It is parsed again only if a Decimal needs its digits."""

    def __init__(self, body: bytes, data: Any) -> None:
        self._body = body
        self._data = data

    @cached_property
    def notations(self) -> dict[int, str]:
        """The text of each float by its identity, since different numbers round to equal floats."""
        return dict(_notations(self._data, json.loads(self._body, parse_float=str)))


DOCUMENT: Final[ContextVar[Document | None]] = ContextVar("document", default=None)
"""The document that is being decoded."""


def as_written(number: object) -> str:
    """Return a number of the current document with all of its digits."""
    document = DOCUMENT.get()
    if document is None or type(number) is not float:
        return str(number)
    return document.notations.get(id(number), str(number))


def as_float(number: int) -> float:
    """Convert an integer, unless that would round a number of the current document.

    Other data has a writer that knows the annotation, and reports the rounding.
    """
    is_exact = abs(number) <= sys.float_info.max and float(number) == number
    return float(number) if is_exact or DOCUMENT.get() is None else number


def _notations(data: Any, written: Any) -> Iterator[tuple[int, str]]:
    if type(data) is float:
        yield id(data), written
    elif isinstance(data, dict) and isinstance(written, dict):
        yield from _notations(list(data.values()), list(written.values()))
    elif isinstance(data, list) and isinstance(written, list):
        # A constructor may have changed an unannotated part, which is already decoded.
        for item, text in zip(data, written, strict=False):
            yield from _notations(item, text)
