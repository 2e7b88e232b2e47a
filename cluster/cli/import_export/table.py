"""Parse CSV and TSV tables as spreadsheets save them.

The separator is a comma, semicolon or tab. A title may precede the header, and cells and rows may
be empty.
"""

import csv
import re
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final, NamedTuple

from cluster.cli.import_export.lines import LINE_BYTES_MAX, BadRecord

SEPARATORS: Final = (",", ";", "\t")
HEADER_LINE_MAX: Final = 50  # the header must be within this many lines


class TableRow(NamedTuple):
    """A data row, with as many cells as the header."""

    line: int
    cells: list[str]


class Table:
    """A table's column names and a reader for its rows."""

    def __init__(self, lines: Iterator[str], needed: str, separator: str | None = None) -> None:
        """Find the header, the first line with the column `needed`, and detect the separator."""
        csv.field_size_limit(LINE_BYTES_MAX)  # the default of 128 KiB is below the value limit
        self.line, self._separator, first = _header(lines, needed, separator)
        self._lines = chain((first,), lines)
        self._row = ""  # the source text of the current row
        self._reader = csv.reader(
            self._read(), delimiter=self._separator, strict=True, skipinitialspace=True
        )
        self._before = self.line - 1
        header = self._next()
        assert header is not None, "it was seen"
        self.columns = header.cells
        while self.columns and not self.columns[-1]:
            self.columns.pop()

    def column(self, name: str) -> int | None:
        """Return the index of a column, ignoring case, or None if there is none."""
        indexes = _indexes(self.columns, name)
        if len(indexes) > 1:
            self.reject_duplicates(indexes)
        return indexes[0] if indexes else None

    def reject_duplicates(self, indexes: Sequence[int]) -> None:
        """Raise BadRecord for duplicate column names, which are ambiguous."""
        first, second = indexes[:2]
        name = self.columns[first]
        raise BadRecord(self.line, f'columns {first + 1} and {second + 1} are both named "{name}"')

    def rows(self) -> Iterator[TableRow]:
        """Yield the non-empty rows."""
        width = len(self.columns)
        unnamed = [index for index, name in enumerate(self.columns) if not name]
        while (row := self._next()) is not None:
            line, cells = row
            if not any(cells):
                continue
            if len(cells) < width or any(cells[width:]):
                quotes = f'; a value with "{self._separator}" needs quotes around it'
                raise BadRecord(line, f"has {len(cells)} columns, the header has {width}{quotes}")
            for index in unnamed:
                if cells[index]:
                    raise BadRecord(line, f"column {index + 1} has a value and no name")
            yield TableRow(line, cells[:width])

    def _read(self) -> Iterator[str]:
        for line in self._lines:
            self._row += line
            yield line

    def _next(self) -> TableRow | None:
        """Read the next row, stripping whitespace around cells unless it is inside quotes."""
        self._row = ""
        line = self._before + self._reader.line_num + 1
        try:
            cells = next(self._reader, None)
        except csv.Error as error:
            raise BadRecord(line, f"is not CSV: {self._explain(error)}") from None
        if cells is None:
            return None
        for index, cell in enumerate(cells):
            stripped = cell.strip()
            # The reader does not say whether a cell was quoted, so look for it in the row's text.
            if stripped != cell and _quoted(cell) not in self._row:
                cells[index] = stripped
        return TableRow(line, cells)

    def _explain(self, error: csv.Error) -> str:
        """Name the text after a closing quote, which the csv module only calls unexpected."""
        separator = re.escape(self._separator)
        quoted = ' *+"(?:[^"]+|"")*+"'
        cell = f'(?:{quoted}| *+(?!")[^{separator}]*+)'
        # Skip the valid cells, and capture the text between a quoted cell and its separator.
        found = re.match(f"(?:{cell}{separator})*+{quoted}([^{separator}\r\n]+)", self._row)
        if found is None:
            return str(error)
        if found[1].isspace():
            space = "a tab" if found[1][0] == "\t" else "a space"
            return f"{space} follows a closing quote; delete it, or move it inside the quotes"
        return f'{found[1][:20]!r} follows a closing quote; write a quote inside a value as ""'


def _header(lines: Iterator[str], needed: str, separator: str | None) -> tuple[int, str, str]:
    """Return the header's line number, separator and text. Only a title may precede it."""
    above: list[str] = []
    for line in lines:
        splits = {each: _cells(line, each) for each in ([separator] if separator else SEPARATORS)}
        candidates = [each for each, cells in splits.items() if _indexes(cells, needed)]
        if candidates:
            found = max(candidates, key=lambda each: len(splits[each]))
            for number, text in enumerate(above, 1):
                if sum(map(bool, _cells(text, found))) > 1:  # a title is one cell
                    header = len(above) + 1
                    raise BadRecord(number, f"is above the header (line {header}): delete it")
            return len(above) + 1, found, line
        above.append(line)
        if len(above) == HEADER_LINE_MAX:
            break
    first = next((text for text in above if text.strip()), "")
    columns = max((_cells(first, each) for each in SEPARATORS), key=len)
    known = ", ".join(columns) or "none"
    missing = f'there is no column "{needed}" (the header has {known})'
    raise BadRecord(1, f"{missing}; --key-column names the one that is the key")


def _quoted(cell: str) -> str:
    """Return a cell as CSV writes it in quotes."""
    return '"' + cell.replace('"', '""') + '"'


def _cells(line: str, separator: str) -> list[str]:
    rows = csv.reader((line.replace("\r", " "),), delimiter=separator, skipinitialspace=True)
    return [cell.strip() for cell in next(rows, ())]


def _indexes(columns: Sequence[str], name: str) -> list[int]:
    """Return the indexes of the columns with this name, preferring matches in the same case."""
    exact = [index for index, column in enumerate(columns) if column == name]
    folded = name.casefold()
    return exact or [index for index, column in enumerate(columns) if column.casefold() == folded]
