"""Show what the handlers of `cluster dev` print and log, by following the nodes' log files."""

import json
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import trio

POLL_INTERVAL_S: Final = 0.1
_FIELD: Final = re.compile(r' (\w+)=("(?:[^"\\]|\\.)*"|\S+)')  # name=value or name="a value"
_NOT_SHOWN: Final = ("at", "level", "node", "term", "host", "traceback")


class HandlerOutput:
    """The handlers' lines that one node adds to its log from now on."""

    def __init__(self, node: str, log: Path, show: Callable[[str], None]) -> None:
        self._node = node
        self._log = log
        self._show = show
        self._position = log.stat().st_size if log.exists() else 0

    async def follow(self) -> None:
        while True:
            self.show_new()
            await trio.sleep(POLL_INTERVAL_S)

    def show_new(self) -> None:
        with suppress(FileNotFoundError), self._log.open("rb") as file:
            file.seek(self._position)
            for line in file.read().split(b"\n")[:-1]:  # the last one is incomplete
                self._position += len(line) + 1
                with suppress(ValueError, LookupError):  # not a line of `NodeLog`
                    self._show_record(_parse(line.decode()))

    def _show_record(self, fields: dict[str, Any]) -> None:
        message = fields.pop("message")
        if message == "handler printed":
            self._show(f"{self._node} | {fields['line']}")
        elif "handler" in fields or message == "handlers print too much":
            pairs = [f"{name}={value}" for name, value in fields.items() if name not in _NOT_SHOWN]
            self._show(f"{self._node} | {message}  {' '.join(pairs)}")


def _parse(line: str) -> dict[str, Any]:
    """Read a line in either format of `NodeLog`."""
    if line.startswith("{"):
        return dict(json.loads(line))
    _at, _level, _node, _term, text = line.split(maxsplit=4)
    fields = {name: _unquoted(value) for name, value in _FIELD.findall(text)}
    return {**fields, "message": _FIELD.sub("", text)}


def _unquoted(value: str) -> str:
    try:
        return str(json.loads(value)) if value.startswith('"') else value
    except ValueError:
        return value
