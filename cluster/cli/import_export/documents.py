"""Read the JSON values of a file.

The file may have one value per line, a single array, or consecutive multi-line values as `jq`
prints them.
"""

import json
import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from cluster.cli.import_export.lines import LINE_BYTES_MAX, BadRecord, lines, peek_start
from tremula.values.exact_json import DECODER

_SPACES: Final = re.compile(r"[ \t\r\n]*")


class Document(NamedTuple):
    """A JSON value with its starting line and source text."""

    line: int
    text: str
    value: Any


def documents(chunks: Iterator[str]) -> Iterator[Document]:
    """Yield the JSON values in the input, and raise BadRecord on reaching an invalid one."""
    start, chunks = peek_start(chunks)
    first = start.partition("\n")[0].strip()
    return (
        _multiline_values(TextCursor(chunks))
        if first == "{" or first.startswith("[")
        else _by_line(chunks)
    )


def _by_line(chunks: Iterator[str]) -> Iterator[Document]:
    for number, line in enumerate(lines(chunks), 1):
        text = line.strip()
        if not text:
            continue
        try:
            yield Document(number, text, DECODER.decode(text))
        except (ValueError, RecursionError) as error:
            raise BadRecord(number, _reason(error)) from None


def _multiline_values(text: TextCursor) -> Iterator[Document]:
    """Yield the items of one array, or else consecutive values up to the end of the text."""
    for _ in text.items("]") if text.consume("[") else iter(text.peek, ""):
        yield text.value()
    if text.peek():
        raise BadRecord(text.line, "follows the end of the array")


class TextCursor:
    """A cursor over streamed text that keeps only the unread part in memory."""

    def __init__(self, chunks: Iterator[str]) -> None:
        self.line = 1
        self._chunks = chunks
        self._text = ""
        self._at = 0

    def peek(self) -> str:
        """Skip whitespace and peek at the next character. Return "" at the end."""
        while True:
            spaces = _SPACES.match(self._text, self._at)
            assert spaces is not None
            self._advance_to(spaces.end())
            if self._at < len(self._text) or not self._read_more():
                return self._text[self._at : self._at + 1]

    def consume(self, character: str) -> bool:
        """Consume `character` if it comes next, and return whether it did."""
        if self.peek() != character:
            return False
        self._at += 1
        return True

    def items(self, closing: str) -> Iterator[None]:
        """Stop at each item of the open array or object. The caller consumes the item."""
        while self.peek() not in (closing, ""):
            yield
            if not self.consume(",") and self.peek() not in (closing, ""):
                raise BadRecord(self.line, "is not JSON: a comma is missing before it")
        if not self.consume(closing):
            kind = "array" if closing == "]" else "object"
            raise BadRecord(self.line, f"the {kind} has no closing bracket: the file is truncated")

    def members(self) -> Iterator[str]:
        """Yield the names in the next object. The caller consumes each value."""
        if not self.consume("{"):
            raise BadRecord(self.line, "is not a JSON object")
        for _ in self.items("}"):
            name = self.value().value
            if not isinstance(name, str) or not self.consume(":"):
                raise BadRecord(self.line, "is not JSON: expected a name and a colon")
            yield name

    def value(self) -> Document:
        """Consume and return the next JSON value."""
        self.peek()
        while True:
            try:
                value, end = DECODER.raw_decode(self._text, self._at)
            except json.JSONDecodeError as error:
                is_too_long = len(self._text) - self._at > LINE_BYTES_MAX
                if is_too_long or not self._read_more():  # otherwise retry with more text
                    line = self.line + self._text.count("\n", self._at, error.pos)
                    raise BadRecord(line, _reason(error)) from None
            except (ValueError, RecursionError) as error:
                raise BadRecord(self.line, _reason(error)) from None
            else:
                if end == len(self._text) and self._text[-1].isdigit() and self._read_more():
                    continue  # the number may continue in the next chunk
                found = Document(self.line, self._text[self._at : end], value)
                self._advance_to(end)
                return found

    def _advance_to(self, position: int) -> None:
        self.line += self._text.count("\n", self._at, position)
        self._at = position

    def _read_more(self) -> bool:
        chunk = next(self._chunks, None)
        if chunk is None:
            return False
        self._text = self._text[self._at :] + chunk
        self._at = 0
        return True


def _reason(error: Exception) -> str:
    if isinstance(error, json.JSONDecodeError):
        return f"is not JSON: {error.msg} (column {error.colno})"
    return f"is not JSON: {error}"
