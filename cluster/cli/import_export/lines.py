"""Decode an import file and split it into lines."""

from collections.abc import Iterator
from itertools import chain
from typing import Final

from tremula.limits.keys import VALUE_BYTES_MAX
from tremula.values.encoding import NotText, Source, decoded

# Enough for a key and a value of VALUE_BYTES_MAX with every byte escaped as \u00xx.
LINE_BYTES_MAX: Final = 8 * VALUE_BYTES_MAX


class BadRecord(Exception):
    """A line is not a valid record. Neither it nor any later line was written."""

    def __init__(self, line: int, detail: str) -> None:
        super().__init__(line, detail)
        self.line = line
        self.detail = detail

    def __str__(self) -> str:
        return f"line {self.line}: {self.detail}"


class RefusedFile(BadRecord):
    """A line is not a valid record, and nothing of the file was written."""


def decode_chunks(file: Source, encoding: str | None = None) -> Iterator[str]:
    """Yield the decoded text of a file in chunks."""
    try:
        yield from decoded(file, encoding)
    except NotText as error:
        raise BadRecord(error.line, f"{error.detail}; --encoding names another one") from None


def peek_start(chunks: Iterator[str]) -> tuple[str, Iterator[str]]:
    """Peek at the first non-blank chunk. Return it left-stripped, and an iterator of all text."""
    start = ""
    for chunk in chunks:
        start += chunk
        if start.strip():
            break
    return start.lstrip(), chain((start,), chunks)


def lines(chunks: Iterator[str]) -> Iterator[str]:
    """Yield the lines of the input, including their line endings."""
    rest = end = ""
    number = 1
    for chunk in chunks:
        if not end and chunk:  # classic Mac OS ended lines with a bare carriage return
            end = "\r" if "\r" in chunk[:-1] and "\n" not in chunk else "\n"
        *whole, rest = (rest + chunk).split(end or "\n")
        for line in whole:
            yield line + end
        number += len(whole)
        if len(rest) > LINE_BYTES_MAX:
            raise BadRecord(number, f"is longer than {LINE_BYTES_MAX} bytes")
    if rest:
        yield rest
