"""Run a command that must not outlive a lease, even if this process is paused or killed.

A small process, the *keeper* (`tremula.runtime.processes.keeper_main`), starts the command and
enforces the deadline. The two processes exchange lines on a socket pair:

    to the keeper     lease TERM_AT KILL_AT, signal NUMBER, stop KILL_AT
    from the keeper   started PID, failed ERRNO, exited STATUS, expired, ended

`exited` concerns the command, and `ended` all of its descendants. If the keeper itself is killed,
this process kills them.
"""

import errno
import os
import shutil
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Any, Final

import trio

from cluster.cli.console.outcome import Exit, Failure
from hooks.processes.command import Command
from tremula.runtime.processes import keeper_main
from tremula.runtime.processes.process_tree import KILL_WAIT_S, POLL_S, Process, read_variable

# The keeper starts quickly without site-packages and tremula/__init__.py, and ignores the user's
# PYTHON* variables.
_KEEPER: Final = (
    sys.executable, "-I", "-S", "-c",
    "import sys; package = sys.modules['tremula'] = type(sys)('tremula'); "
    f"package.__path__ = [{str(Path(keeper_main.__file__).parents[2])!r}]; "
    f"from {keeper_main.__name__} import main; main()",
)  # fmt: skip
# The keeper sends SIGTERM and SIGKILL when these shares of the safety margin are left before the
# lease's deadline. If this process is running, it stops the command earlier, at the full margin.
_TERM_SHARE: Final = 0.7
_KILL_SHARE: Final = 0.25
_READ_BYTES: Final = 4096


def find_program(name: str) -> str:
    """Return the path of a command's program. Raises Failure with a shell's exit code."""
    if path := shutil.which(name):
        return path
    path = name if "/" in name else shutil.which(name, os.F_OK) or ""
    try:
        os.stat(path)
    except OSError as error:
        raise _cannot_run(name, path, error.errno or 0) from None
    raise _cannot_run(name, path, errno.EISDIR if os.path.isdir(path) else errno.EACCES)


def _cannot_run(name: str, path: str, number: int) -> Failure:
    code = Exit.NOT_FOUND if number == errno.ENOENT else Exit.NOT_EXECUTABLE
    if not os.path.exists(path) and number == errno.ENOENT:
        return Failure(f"command {name!r} not found", code=code)
    reason, hint = os.strerror(number), ""
    if number == errno.ENOENT:
        reason = "bad interpreter: it does not exist"
        hint = f"Check the #! line of {path}, also for a Windows line ending."
    elif number == errno.EACCES and os.path.isfile(path) and not os.access(path, os.X_OK):
        hint = f"{path} is not executable. `chmod +x` changes that."
    return Failure(f"cannot run {name!r}: {reason}", hint=hint, code=code)


class KeptCommand(Command):
    """A command whose descendants all end with it, with its lease, and with this process.

    `process` is the keeper. The command inherits what this process has inherited.
    """

    def __init__(
        self, arguments: Sequence[str], variables: Mapping[str, str], *, is_foreground: bool = False
    ) -> None:
        """A foreground command shares this process's group, and so its terminal."""
        environment = {**keeper_main.initial_environment(), **variables}
        super().__init__(arguments, environment)
        self._marks = variables if is_foreground else {}  # see `_is_root`
        self._program = find_program(arguments[0])
        self._group = os.getpgrp() if is_foreground else keeper_main.NEW_SESSION
        self._ignored = [
            f"{n:d}" for n in keeper_main.CAUGHT if signal.getsignal(n) == signal.SIG_IGN
        ]
        self._control, self._keepers_end = socket.socketpair()
        self._control.setblocking(False)
        self._reports: dict[str, int] = {}  # the keeper's lines: the number after each word
        self._input = b""
        self._reading = trio.Lock()
        self._deadline = -inf

    @property
    def is_expired(self) -> bool:
        """Whether the keeper has terminated the command because `renew` was not called in time."""
        return "expired" in self._reports

    @property
    def has_survivors(self) -> bool:
        """Whether some descendants could not be killed."""
        return bool(self._reports.get("ended"))

    def renew(self, deadline: float, margin_s: float) -> None:
        """Tell the keeper the lease's new deadline, which is on trio's clock.

        Without another renewal, the keeper stops the command in the last `margin_s` before it.
        """
        if deadline > self._deadline:
            self._deadline = deadline
            # With the clocks read in this order, a pause between them cannot extend the lease.
            ends_at = time.monotonic() + deadline - trio.current_time()
            self._send("lease", ends_at - margin_s * _TERM_SHARE, ends_at - margin_s * _KILL_SHARE)

    async def follow_lease(self, deadline: Callable[[], float], margin_s: float) -> None:
        """Call `renew` with each new deadline, until cancelled."""
        while True:
            self.renew(deadline(), margin_s)
            left_s = self._deadline - margin_s - trio.current_time()
            await trio.sleep(max(left_s / 2, margin_s * (1 - _TERM_SHARE) / 2, POLL_S))

    def forward(self, number: int) -> None:
        """Pass on a signal that this process has received."""
        self._send("signal", int(number))

    async def wait(self) -> int:
        """Return the command's exit status. Raises Failure if its program could not be executed."""
        await self._wait_for("exited")
        if "failed" in self._reports:
            raise _cannot_run(self._arguments[0], self._program, self._reports["failed"])
        return self._reports["exited"]

    async def finish(self) -> None:
        """Wait until the command and all of its descendants have ended."""
        await self._wait_for("ended")

    async def stop(self, grace_s: float) -> None:
        """Have the keeper send SIGTERM now and SIGKILL after `grace_s`, and wait for the end."""
        self._send("stop", time.monotonic() + grace_s)
        await self.finish()

    async def kill(self) -> None:
        """Kill all processes and wait for the keeper, even if the caller is cancelled."""
        with trio.CancelScope(shield=True), self._control:
            await self.stop(0)
            await self.process.wait()

    async def _open(self, **streams: Any) -> trio.Process:
        """Start the keeper, which starts the command."""
        with self._keepers_end as end:
            settings = (end.fileno(), self._group, " ".join(self._ignored), self._program)
            return await trio.lowlevel.open_process(
                [*_KEEPER, *map(str, settings), *self._arguments],
                env=self._environment,
                pass_fds=(end.fileno(), *_inherited_descriptors()),
                process_group=0,  # Ctrl-C must not reach it while Python starts
                **streams,
            )

    def _is_root(self, process: Process) -> bool:
        """Recognize what a killed keeper has left, by the command's pid, session or variables."""
        if self._reports.get("started", -1) in (process.pid, process.session):
            return True
        found = (read_variable(process.pid, name) == value for name, value in self._marks.items())
        return bool(self._marks) and all(found)

    def _send(self, word: str, *numbers: float) -> None:
        with suppress(OSError):  # The keeper has exited.
            self._control.send(f"{word} {' '.join(map(str, numbers))}\n".encode())

    async def _wait_for(self, word: str) -> None:
        while word not in self._reports:
            async with self._reading:
                if word not in self._reports:
                    await self._read()

    async def _read(self) -> None:
        await trio.lowlevel.wait_readable(self._control)
        data = b""
        with suppress(ConnectionError):
            data = self._control.recv(_READ_BYTES)
        *lines, self._input = (self._input + data).split(b"\n")
        for word, number in map(bytes.split, lines):
            self._reports[word.decode()] = int(number)
        if not data:  # The keeper was killed.
            with trio.CancelScope(shield=True):
                await self._wait_while(self._tree.kill, KILL_WAIT_S)
            self._reports = {"exited": -signal.SIGKILL, "ended": 0} | self._reports


def _inherited_descriptors() -> list[int]:
    """Return the descriptors above 2 that this process was given. Its own are not inheritable."""
    found = []
    with suppress(FileNotFoundError):
        for descriptor in map(int, os.listdir("/dev/fd")):
            with suppress(OSError):  # that of the listing itself
                if descriptor > 2 and os.get_inheritable(descriptor):
                    found.append(descriptor)
    return found
