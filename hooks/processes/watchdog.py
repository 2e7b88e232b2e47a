"""Kill the commands that are running when this process dies (docs/adr/0054).

The watchdog is a shell that reads lines from a pipe: `+ SESSION:ID` adds a command to its list, and
`- SESSION:ID` removes it. If this process dies, even by SIGKILL, the pipe closes. The shell then
runs `process_tree` as a program, which kills the commands that are still listed.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from subprocess import DEVNULL, PIPE
from typing import Final

import trio

from hooks.system_ports import Spawn
from tremula.runtime.processes import process_tree

# A shell needs much less memory than Python. The second case cuts an entry out of `$all`.
_SCRIPT: Final = """
while read -r change command; do
    case "$change$all" in
        +*) all="$all $command" ;;
        *" $command"*) all="${all% $command*}${all#* $command}" ;;
    esac
done
exec "$@" $all
"""
_KILLER: Final = (sys.executable, "-I", "-S", process_tree.__file__)


class Watchdog(trio.abc.AsyncResource):
    """A child process that reads a pipe from this one. Any number of commands can share it."""

    def __init__(self, spawn: Spawn) -> None:
        self._spawn = spawn
        self._process: trio.Process | None = None
        self._starting = trio.Lock()

    async def start(self) -> None:
        """Start the process unless it is running. Raises OSError."""
        async with self._starting:
            if self._process is None or self._process.returncode is not None:
                await self.aclose()
                arguments = ["/bin/sh", "-c", _SCRIPT, "watchdog", *_KILLER]
                self._process = await self._spawn(
                    arguments, stdin=PIPE, stdout=DEVNULL, env={}, start_new_session=True
                )

    @contextmanager
    def expecting(self, command_id: str) -> Iterator[None]:
        """Cover a command by its id alone while it starts, because its session is not known yet."""
        entry = f"new-{command_id}:{command_id}"
        self._send(f"+ {entry}\n")
        try:
            yield
        finally:
            self._send(f"- {entry}\n")

    def add(self, session: int, command_id: str) -> None:
        self._send(f"+ {session}:{command_id}\n")

    def remove(self, session: int, command_id: str) -> None:
        self._send(f"- {session}:{command_id}\n")

    async def aclose(self) -> None:
        process, self._process = self._process, None
        if process is not None and process.stdin is not None:
            process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()
                await process.stdin.aclose()

    def _send(self, line: str) -> None:
        if self._process is not None:
            assert isinstance(self._process.stdin, trio.lowlevel.FdStream), "opened as a pipe"
            try:
                os.write(self._process.stdin.fileno(), line.encode())
            except OSError:  # With an outdated list, it could kill a session that reuses an id.
                self._process.kill()
