"""Read the JSON values of a file.

The file may have one value per line, a single array, or consecutive multi-line values as `jq`
prints them.
"""

import json
import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from cluster.transfer.lines import LINE_BYTES_MAX, BadRecord, beginning, lines
from pubsub.exact_json import DECODER

_SPACES: Final = re.compile(r"[ \t\r\n]*")


class Document(NamedTuple):
    """A JSON value with its starting line and source text."""

    line: int
    text: str
    value: Any


def documents(pieces: Iterator[str]) -> Iterator[Document]:
    """Yield the JSON values in a text, and raise BadRecord on reaching an invalid one."""
    start, pieces = beginning(pieces)
    first = start.partition("\n")[0].strip()
    return (
        _multiline_values(_TextCursor(pieces))
        if first == "{" or first.startswith("[")
        else _by_line(pieces)
    )


def _by_line(pieces: Iterator[str]) -> Iterator[Document]:
    for number, line in enumerate(lines(pieces), 1):
        text = line.strip()
        if not text:
            continue
        try:
            yield Document(number, text, DECODER.decode(text))
        except (ValueError, RecursionError) as error:
            raise BadRecord(number, _reason(error)) from None


def _multiline_values(text: "_TextCursor") -> Iterator[Document]:
    is_array = text.takes("[")
    while (next_character := text.following()) and not (is_array and next_character == "]"):
        yield text.value()
        if is_array and not text.takes(",") and text.following() not in ("]", ""):
            raise BadRecord(text.line, "is not JSON: a comma is missing before it")
    if is_array and not text.takes("]"):
        raise BadRecord(text.line, "is the end, and the array has none: the file was cut")
    if text.following():
        raise BadRecord(text.line, "follows the end of the array")


class _TextCursor:
    """A cursor over streamed text that keeps only the unread part in memory."""

    def __init__(self, pieces: Iterator[str]) -> None:
        self.line = 1
        self._pieces = pieces
        self._text = ""
        self._at = 0

    def following(self) -> str:
        """Skip whitespace and peek at the next character. Return "" at the end."""
        while True:
            spaces = _SPACES.match(self._text, self._at)
            assert spaces is not None
            self._go_to(spaces.end())
            if self._at < len(self._text) or not self._reads_on():
                return self._text[self._at : self._at + 1]

    def takes(self, character: str) -> bool:
        """Consume `character` if it comes next, and return whether it did."""
        if self.following() != character:
            return False
        self._at += 1
        return True

    def value(self) -> Document:
        """Consume and return the next JSON value."""
        while True:
            try:
                value, end = DECODER.raw_decode(self._text, self._at)
            except json.JSONDecodeError as error:
                is_too_long = len(self._text) - self._at > LINE_BYTES_MAX
                if is_too_long or not self._reads_on():  # otherwise retry with more text
                    line = self.line + self._text.count("\n", self._at, error.pos)
                    raise BadRecord(line, _reason(error)) from None
            except (ValueError, RecursionError) as error:
                raise BadRecord(self.line, _reason(error)) from None
            else:
                found = Document(self.line, self._text[self._at : end], value)
                self._go_to(end)
                return found

    def _go_to(self, position: int) -> None:
        self.line += self._text.count("\n", self._at, position)
        self._at = position

    def _reads_on(self) -> bool:
        piece = next(self._pieces, None)
        if piece is None:
            return False
        self._text = self._text[self._at :] + piece
        self._at = 0
        return True


def _reason(error: Exception) -> str:
    if isinstance(error, json.JSONDecodeError):
        return f"is not JSON: {error.msg} (column {error.colno})"
    return f"is not JSON: {error}"
