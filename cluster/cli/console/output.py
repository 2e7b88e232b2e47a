"""Command output: tables and text by default, JSON with `--json`.

Results go to standard output, and everything else to standard error. With `--json`, a result is one
JSON value, and a stream is one value per line. A piped table is tab-separated and never truncated.

cluster/core/system/terminal.py escapes everything that goes to a terminal. Only this module
bypasses that filter, to add colours and progress displays.
"""

import base64
import json
import os
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import IO, TYPE_CHECKING, Any, Final, TextIO

import typer

from cluster.cli.console import json_output
from cluster.core.system.terminal import escape, escape_line, unfiltered
from tremula.values import exact_json

if TYPE_CHECKING:
    from rich.console import Console

BRIEF_CHARACTERS_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class Brief:
    """A table cell that is truncated on a terminal."""

    value: str | bytes | None
    characters_max: int = BRIEF_CHARACTERS_MAX


class Output:
    """The output of one command."""

    def __init__(self, *, as_json: bool) -> None:
        self.as_json = as_json
        self.is_interactive = sys.stdout.isatty() and not as_json

    def show(self, value: object, human: Callable[[], None]) -> None:
        """Print `value` with `--json`, or else call `human`."""
        if self.as_json:
            self.json_line(value)
        else:
            human()

    def show_table(
        self, value: object, columns: Sequence[str], rows: Iterable[Sequence[object]], **layout: Any
    ) -> None:
        """Print `value` with `--json`, or else a `table`."""
        self.show(value, partial(self.table, columns, rows, **layout))

    def print_result(self, sentence: object, value: object) -> None:
        """Print `value` with `--json`, or else one sentence."""
        self.show(value, lambda: _write_line(sys.stdout, str(sentence)))

    def line(self, text: str) -> None:
        """Print text for people. It is escaped for pipes too, which often end at a terminal."""
        _write_line(sys.stdout, escape(text))

    def json_line(self, value: object) -> None:
        _write_line(sys.stdout, json_output.dumps(value))

    def raw(self, data: bytes) -> None:
        stream: IO[bytes] = sys.stdout.buffer
        stream.write(data)
        stream.flush()

    def table(
        self,
        columns: Sequence[str],
        rows: Iterable[Sequence[object]],
        *,
        first: Sequence[str] = (),
        wide: bool = True,
    ) -> None:
        """Print a table.

        On a terminal, the columns in `first` come first, and unless `wide` is set, columns that do
        not fit are omitted.
        """
        listed = list(rows)
        texts = [
            list(columns),
            *([cell(v, whole=not self.is_interactive) for v in row] for row in listed),
        ]
        if not self.is_interactive:
            for row in texts:
                _write_line(sys.stdout, "\t".join(text.replace("\t", " ") for text in row))
            return
        # Sort the columns by their position in `first`. The others keep their order at the end.
        order = sorted(range(len(columns)), key=lambda n: [*first, columns[n]].index(columns[n]))
        texts = [[escape_line(row[number]) for number in order] for row in texts]
        briefs = {
            i for i, n in enumerate(order) if any(isinstance(row[n], Brief) for row in listed)
        }
        from cluster.cli.console.table import aligned, columns_that_fit  # only for terminals

        width = shutil.get_terminal_size().columns
        shown = len(columns) if wide else columns_that_fit(texts, briefs, width)
        briefs = {number for number in briefs if number < shown}
        titles, *lines = aligned([row[:shown] for row in texts], briefs, width)
        _write_line(unfiltered(sys.stdout), _styled(titles, "bold"))
        for line in lines:
            self.line(line)
        if shown < len(columns):
            self.note(f"--wide also shows: {', '.join(texts[0][shown:])}")

    def coloured(self, head: str, style: str, rest: str) -> None:
        """Print a line whose first word is coloured on a terminal."""
        text = _styled(head, style if self.is_interactive else "") + escape(rest)
        _write_line(unfiltered(sys.stdout), text)

    def print_fields(self, pairs: Iterable[tuple[str, object]]) -> None:
        """Print one name and value per line."""
        known = [
            (escape_line(name), cell(value, whole=not self.is_interactive)) for name, value in pairs
        ]
        width = max(len(name) for name, _ in known)
        for name, text in known:
            self.line(f"{name:<{width}}  {text}")

    def note(self, text: str, style: str = "dim") -> None:
        """Print a message to standard error."""
        shown = "\n".join(cell(line) for line in text.split("\n"))
        # `echo` strips colours if the stream is not a terminal.
        typer.echo(_styled(shown, style), file=unfiltered(sys.stderr))

    @contextmanager
    def progress(self, what: str) -> Iterator[Callable[[str], None]]:
        """Show a temporary progress line if standard error is a terminal."""
        if self.as_json or not sys.stderr.isatty():
            yield lambda reached: None
            return
        from rich.live import Live  # slow to load, and few commands take long
        from rich.spinner import Spinner
        from rich.text import Text  # unlike a string, never read as markup

        spinner = Spinner("dots", Text(escape_line(f"{what} ...")), style="green")
        with Live(spinner, console=progress_console(), transient=True, redirect_stdout=False):
            yield lambda reached: spinner.update(text=Text(escape_line(f"{what}: {reached}")))

    def json_note(self, value: object) -> None:
        """Print one JSON value to standard error."""
        _write_line(sys.stderr, json_output.dumps(value))


def progress_console() -> Console:
    """Return a console on standard error for a progress display. It escapes nothing, so do not let
    the display redirect standard output to it."""
    from rich.console import Console

    return Console(file=unfiltered(sys.stderr), markup=False)


def _write_line(stream: TextIO, text: str) -> None:
    stream.write(text + "\n")
    stream.flush()


def _styled(text: str, style: str) -> str:
    """Escape the text, and add the escape sequences of a style."""
    text = escape(text)
    if not style or "NO_COLOR" in os.environ:
        return text
    chosen: dict[str, Any] = {style: True} if style in ("bold", "dim") else {"fg": style}
    return typer.style(text, **chosen)


def cell(value: object, *, whole: bool = False) -> str:
    """Format a value as a one-line table cell. `whole` disables truncation."""
    if isinstance(value, Brief):
        return cell(value.value, whole=True) if whole else _truncate_brief(value)
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:.3f}".rstrip("0").rstrip(".")
    if isinstance(value, bytes):
        return readable(value, sys.maxsize) if whole else readable(value)
    if isinstance(value, list | tuple):
        return _join_cells(value, whole=whole)
    if isinstance(value, dict):
        return exact_json.dumps(value, ensure_ascii=False, default=_plain)
    text = str(value)
    return text if text.isprintable() else json.dumps(text, ensure_ascii=False)[1:-1]


def _join_cells(values: Sequence[object], *, whole: bool) -> str:
    """Format nested lists as one list. A payload can have too many levels for recursion."""
    texts = []
    pending: list[object] = [values]
    while pending:
        value = pending.pop()
        if not isinstance(value, list | tuple):
            texts.append(cell(value, whole=whole))
        elif any(isinstance(each, list | tuple) for each in value):
            pending.extend(reversed(value))
        else:
            texts.append(", ".join(cell(each, whole=whole) for each in value) or "-")
    return ", ".join(texts)


def cells_of(record: Mapping[str, Any], columns: Iterable[str], brief: str = "") -> list[object]:
    """Return fields of a record as a table row. The one named `brief` is a `Brief`."""
    return [Brief(record.get(name)) if name == brief else record.get(name) for name in columns]


def readable(data: bytes, characters_max: int = 200) -> str:
    """Format bytes as truncated text, or as their size if they are not UTF-8."""
    try:
        text = cell(data.decode())
    except UnicodeDecodeError:
        return f"({len(data)} bytes)"
    return text if len(text) <= characters_max else f"{text[:characters_max]}… ({len(data)} bytes)"


def _truncate_brief(brief: Brief) -> str:
    if isinstance(brief.value, bytes):
        return readable(brief.value, brief.characters_max)
    if brief.value is None:
        return cell(None)
    line, more, _ = brief.value.partition("\n")
    is_cut = bool(more) or len(line) > brief.characters_max
    return cell(line[: brief.characters_max]) + ("…" if is_cut else "")


def value_fields(value: bytes) -> dict[str, str]:
    """Return the JSON field `value` for text, or else `value_base64`. `kv import` reads both."""
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": base64.b64encode(value).decode()}


def _plain(value: object) -> object:
    if isinstance(value, bytes):
        return readable(value, characters_max=sys.maxsize)
    return str(value)
