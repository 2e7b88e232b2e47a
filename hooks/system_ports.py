"""The logging and process interfaces that a node provides to the hook service."""

from collections.abc import Awaitable, Callable
from typing import Protocol

import trio

Spawn = Callable[..., Awaitable[trio.Process]]  # the signature of trio.lowlevel.open_process


class Log(Protocol):
    """A structured log: a fixed message with fields."""

    def debug(self, message: str, /, **fields: object) -> None: ...
    def info(self, message: str, /, **fields: object) -> None: ...
    def warning(self, message: str, /, **fields: object) -> None: ...
    def error(self, message: str, /, **fields: object) -> None: ...
