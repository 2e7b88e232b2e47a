"""Input and output files of commands, and progress bars for them."""

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from io import UnsupportedOperation
from pathlib import Path
from typing import IO, Annotated, BinaryIO, Final

import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.output import Output, progress_console
from cluster.cli.framework.session import Cli
from cluster.core.system.private_files import open_private
from tremula.errors import LimitExceeded
from tremula.limits.keys import VALUE_BYTES_MAX
from tremula.values.encoding import TooLarge, read_whole
from tremula.values.units import format_size

STDIN: Final = Path("-")
PROGRESS_LINE_EVERY_S: Final = 5.0

Advance = Callable[[int, int], None]  # takes the position and the record count
Payload = Annotated[
    str | None, typer.Argument(help="The payload, or - to read it from standard input.")
]
PayloadFile = Annotated[
    Path | None, typer.Option("--file", help="Read the payload from this file.")
]
ValueFile = Annotated[Path | None, typer.Option("--file", help="Read the value from this file.")]


def output_path(text: str) -> Path:
    """Parse the name of a file to write. `Path` alone would turn `new/` into the file `new`."""
    if os.path.basename(text) in ("", ".", ".."):
        example = os.path.join(text, "NAME")
        raise ValueError(f"{text!r} names a directory; expected a file, such as {example}")
    return Path(text)


OutputFile = Annotated[
    Path | None,
    typer.Option(
        "--file", parser=output_path, help="Write to this new file instead of standard output."
    ),
]


def standard_input() -> BinaryIO:
    """Return standard input in blocking mode.

    A parent process may leave it non-blocking. A pause of the writer then looks like the end.
    """
    with suppress(UnsupportedOperation):  # an in-memory stream
        os.set_blocking(sys.stdin.fileno(), True)
    return sys.stdin.buffer


def value_bytes(value: str | None, file: Path | None) -> bytes:
    """Return a value from the command line, from standard input (-) or from a file."""
    if (value is None) == (file is None):
        raise typer.BadParameter("specify either a value (- for standard input) or --file")
    if value not in (None, "-"):
        return str(value).encode(errors="surrogateescape")
    source = file or "standard input"
    try:
        with nullcontext(standard_input()) if file is None else file.open("rb") as stream:
            return read_whole(stream, VALUE_BYTES_MAX)
    except OSError as error:
        raise Failure(f"{source}: {error.strerror}") from None
    except TooLarge as error:
        raise Failure(f"{source} {error}", error_code=LimitExceeded.kind) from None


def read_file(file: Path, bytes_max: int) -> bytes:
    """Read all of a file or of standard input, or fail if it is larger than `bytes_max`."""
    try:
        with open_input(file) as stream:
            return read_whole(stream, bytes_max)
    except TooLarge as error:
        raise Failure(f"{file} {error}", code=Exit.USAGE) from None


@contextmanager
def open_input(file: Path) -> Iterator[BinaryIO]:
    """Open a file for reading, or standard input for `-`."""
    if file == STDIN:
        yield standard_input()
        return
    try:
        stream = file.open("rb")
    except OSError as error:
        raise Failure(f"{file}: {error.strerror}", code=Exit.USAGE) from None
    with stream:
        yield stream


@contextmanager
def open_output(file: Path | None) -> Iterator[IO[str]]:
    """Create a new file for writing, or use standard output for None."""
    if file is None:
        yield sys.stdout
        return
    try:
        stream = open(file, "x", encoding="utf-8", opener=open_private)  # noqa: SIM115 - below
    except FileExistsError:
        hint = "Delete it first, choose another name, or redirect standard output: > FILE"
        raise Failure(f"{file} already exists", hint=hint, code=Exit.USAGE) from None
    except OSError as error:
        raise Failure(f"{file}: {error.strerror}", code=Exit.USAGE) from None
    with stream:
        yield stream


@contextmanager
def progress_bar(cli: Cli, total: int | None) -> Iterator[Advance]:
    """Show a progress bar if standard error is a terminal."""
    from rich import progress as bars  # slow to import, and most commands draw no bar

    console = progress_console()
    if not console.is_terminal or cli.out.as_json:
        yield lambda position, number: None
        return
    columns = (
        bars.TextColumn("{task.fields[number]} records"),
        bars.BarColumn(),
        bars.TextColumn("{task.percentage:>3.0f}%"),
        bars.TimeElapsedColumn(),
        bars.TimeRemainingColumn(),
    )
    with bars.Progress(*columns, console=console, redirect_stdout=False) as progress:
        task = progress.add_task("", total=total, number=0)
        yield lambda position, number: progress.update(task, completed=position, number=number)


@contextmanager
def show_progress(
    out: Output, what: str, format_total: Callable[[int], str] = format_size
) -> Iterator[Callable[[int, int], None]]:
    """Show progress on standard error: live on a terminal, or else a line every few seconds."""
    has_lines = not (out.as_json or sys.stderr.isatty())
    printed_at = time.monotonic()
    with out.progress(what) as show:

        def advance(done: int, total: int) -> None:
            nonlocal printed_at
            reached = f"{100 * done // max(total, 1)}% of {format_total(total)}"
            show(reached)
            if has_lines and time.monotonic() - printed_at >= PROGRESS_LINE_EVERY_S:
                printed_at = time.monotonic()
                out.note(f"{what}: {reached}")

        yield advance
