"""Structured node logs: one line per event, with node and term, as text or JSON.

Each node has its own logger and there is no module state, so one process can run many nodes. A
message is a fixed lower-case sentence or name, and details go in fields. Secrets and stored values
are never logged. Each line is a single `write`, so the lines of several nodes do not interleave.
"""

import json
import traceback
from collections.abc import Callable
from datetime import UTC, datetime
from typing import TextIO

from cluster.core.system.terminal import escape_line

LEVELS = ("debug", "info", "warning", "error")
FIELD_CHARACTERS_MAX = 2_000  # longer fields are truncated and marked, to keep lines readable


class NodeLog:
    """One node's logger. The engine keeps `term` up to date, and every line includes it."""

    __slots__ = ("_as_json", "_node", "_stream", "_threshold", "_wall_ms", "term")

    def __init__(
        self, stream: TextIO, *, node: str, level: str, format: str, wall_ms: Callable[[], int]
    ) -> None:
        self._stream = stream
        self._node = node
        self._threshold = LEVELS.index(level)
        self._as_json = format == "json"
        self._wall_ms = wall_ms
        self.term = 0

    def debug(self, message: str, /, **fields: object) -> None:
        if self._threshold == 0:
            self._write("debug", message, fields)

    def info(self, message: str, /, **fields: object) -> None:
        if self._threshold <= 1:
            self._write("info", message, fields)

    def warning(self, message: str, /, **fields: object) -> None:
        if self._threshold <= 2:
            self._write("warning", message, fields)

    def error(self, message: str, error: BaseException | None = None, /, **fields: object) -> None:
        """Log a problem that needs an operator, with the traceback of `error` if given."""
        if error is not None:
            fields["error"] = "".join(traceback.format_exception(error)).rstrip()
        self._write("error", message, fields)

    def _write(self, level: str, message: str, fields: dict[str, object]) -> None:
        moment = datetime.fromtimestamp(self._wall_ms() / 1000, UTC)
        at = moment.strftime("%Y-%m-%dT%H:%M:%S.") + f"{moment.microsecond // 1000:03d}Z"
        if self._as_json:
            header = {"at": at, "level": level, "node": self._node, "term": self.term}
            details = {name: _plain(value) for name, value in fields.items()}
            line = json.dumps({**header, "message": message, **details}, ensure_ascii=False)
        else:
            details_text = "".join(f" {name}={_text(value)}" for name, value in fields.items())
            line = f"{at} {level:<7} {self._node} t{self.term} {message}{details_text}"
        # Escape for files and pipes too, because people view those in terminals.
        self._stream.write(escape_line(line) + "\n")
        self._stream.flush()


def _plain(value: object) -> object:
    if value is None or isinstance(value, bool | int | float):
        return value
    return _truncate(str(value))


def _text(value: object) -> str:
    text = _truncate(str(value))
    # Quote the value if its end would be ambiguous to a reader or grep, or if it spans lines.
    if text and text.isprintable() and not any(character in text for character in ' "='):
        return text
    return json.dumps(text, ensure_ascii=False)


def _truncate(text: str) -> str:
    if len(text) <= FIELD_CHARACTERS_MAX:
        return text
    # Keep the end, which is where a traceback names the error.
    return f"({len(text) - FIELD_CHARACTERS_MAX} characters cut) {text[-FIELD_CHARACTERS_MAX:]}"
