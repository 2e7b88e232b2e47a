"""Escape the control characters in all output for a terminal.

Keys, values, names and errors come from clients, and a terminal executes the escape sequences in
them. `protect_streams` puts a filter in front of standard output and standard error if they are
terminals, so that it does not matter who prints: a command, `logging`, the argument parser or a
traceback. Pipes and files get every byte unchanged.
"""

import io
import json
import re
import sys
import traceback
from typing import Final, TextIO

# C0 without tab and line feed, DEL, C1, line separators, bidirectional controls, surrogates
_CONTROLS: Final = (
    r"\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"
    r"\ud800-\udfff"
)
_IN_TEXT: Final = re.compile(rf"(?!\r\n)[{_CONTROLS}]")
_IN_LINE: Final = re.compile(rf"[\t\n{_CONTROLS}]")


def escape(text: str) -> str:
    """Replace control characters, except tabs and line ends, with their JSON escapes.

    JSON text stays valid and keeps its value.
    """
    return _IN_TEXT.sub(_json_escape, text)


def escape_line(text: str) -> str:
    """Escape tabs and line ends as well, for text that must stay on one line."""
    return text if text.isprintable() else _IN_LINE.sub(_json_escape, text)


def protect_streams() -> None:
    """Filter `sys.stdout` and `sys.stderr` from now on, if they are terminals."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is not None and stream.isatty() and not isinstance(stream, _FilteredText):
            setattr(sys, name, _FilteredText(stream))
            # The default hook adds colours, which the filter would spell out.
            sys.excepthook = traceback.print_exception


def unfiltered(stream: TextIO) -> TextIO:
    """Return the stream behind the filter, for our own colours and progress displays."""
    return stream.terminal if isinstance(stream, _FilteredText) else stream


def _json_escape(match: re.Match[str]) -> str:
    return json.dumps(match[0])[1:-1]


class _FilteredBytes(io.RawIOBase):
    """Writes bytes to a terminal as escaped text. Invalid UTF-8 appears as `\\xff`."""

    def __init__(self, terminal: TextIO) -> None:
        self._terminal = terminal

    def fileno(self) -> int:
        return self._terminal.fileno()

    def isatty(self) -> bool:
        return True

    def writable(self) -> bool:
        return True

    def write(self, data: bytes) -> int:  # type: ignore[override]
        encoding = self._terminal.encoding
        text = escape(bytes(data).decode(errors="backslashreplace"))
        self._terminal.write(text.encode(encoding, "backslashreplace").decode(encoding))
        self._terminal.flush()
        return len(data)


class _FilteredText(io.TextIOWrapper):
    """A standard stream whose text and whose `buffer` both pass the filter."""

    def __init__(self, terminal: TextIO) -> None:
        buffer = _FilteredBytes(terminal)
        super().__init__(buffer, "utf-8", "backslashreplace", write_through=True)  # type: ignore[arg-type]
        self.terminal = terminal


def count_of(number: int, noun: str) -> str:
    """Format a count with its noun: "1 key", "2 keys"."""
    return f"{number} {noun}{'' if number == 1 else 's'}"
