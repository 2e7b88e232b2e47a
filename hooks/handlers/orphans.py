"""Find and kill processes that handlers left running outside their session. Linux only.

When a command ends, so do the processes of its session (see `command`). A daemon escapes that by
starting its own. Once its parent exits, it is reparented to the nearest "child subreaper" ancestor.
`StrayReaper.become_subreaper` makes such *strays* children of this process. A stray gets SIGTERM,
and SIGKILL after a grace period, once all commands that were running when it was first seen have
ended. Until then, it may be a helper that one of them needs.

Other orphans are reparented here too: those that an entrypoint started before it became the node
and, if the node is PID 1 of a container, all orphans in the container. They are never killed, only
reaped, as PID 1 must do. Strays are recognized as follows:

- If the node had no children at startup and is not PID 1, every orphan descends from a process
  started here. All are strays, even those with a cleared environment.
- Otherwise, strays have this process's marker in their environment, which children inherit.
- A command with `keep_background` gets no marker. Once one has run, only marked orphans are strays.

Only a real node process adopts orphans. The subreaper property is not inherited, so handler hosts
and nodes that another process starts are unaffected.
"""

import os
import secrets
import signal
from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, Final

import trio

from hooks.handlers.shell import ATTEMPT_VARIABLE, HANDLER_VARIABLE, KEEP_VARIABLE
from tremula.runtime.api.context import Log
from tremula.runtime.processes import process_tree
from tremula.runtime.processes.process_tree import (
    GRACE_S,
    read_process,
    read_strings,
    read_variable,
)

MARK_VARIABLE: Final = "TREMULA_HOOK_MARK"
_IDLE_SECONDS: Final = 5.0  # the scan interval when idle
_BUSY_SECONDS: Final = 0.5  # the interval while a command runs or a stray is known
_SCAN_GAP_SECONDS: Final = 0.1  # the minimum time between scans
_Child = tuple[int, int]  # the pid and the start time of a `Process`


@dataclass(slots=True)
class _Started:
    """A process that was started here."""

    serial: int
    is_command: bool
    process: trio.Process | None = None  # None while it is being started

    @property
    def is_active(self) -> bool:
        """Whether an orphan that is seen now may still be in use by this process."""
        if self.process is None:
            return True
        return self.is_command and self.process.returncode is None


@dataclass(slots=True)
class _Orphan:
    """A child that was not started here."""

    serial: int  # the serial of the last process started before it was first seen
    is_stray: bool = False
    kill_at: float | None = None  # set at its SIGTERM
    is_out_of_reach: bool = False  # it now belongs to another user


class StrayReaper:
    """Starts and tracks processes, and kills the ones that they leave behind."""

    def __init__(self, log: Log) -> None:
        self.killed = 0
        self._log = log
        self._mark = secrets.token_hex(8)
        self._has_foreign_orphans = True
        self._started: dict[int, _Started] = {}  # by serial
        self._serial = 0
        self._orphans: dict[_Child, _Orphan] = {}
        self._scan_requested = trio.Event()

    def become_subreaper(self) -> bool:
        """Become the subreaper for all descendants. Return False if the system cannot do that.

        Call this before starting any process.
        """
        try:
            # A process without children has no descendants at all.
            self._has_foreign_orphans = os.getpid() == 1 or bool(_children())
            return process_tree.prctl(process_tree.SET_CHILD_SUBREAPER, 1)
        except OSError:
            return False

    async def spawn(self, command: Any, *, env: Mapping[str, str], **options: Any) -> trio.Process:
        """Call `trio.lowlevel.open_process` with this process's marker in the environment."""
        self._serial += 1
        environment = dict(env)
        if KEEP_VARIABLE in env:
            self._has_foreign_orphans = True
        else:
            environment[MARK_VARIABLE] = self._mark
        is_command = ATTEMPT_VARIABLE in env
        started = self._started[self._serial] = _Started(self._serial, is_command)
        try:
            started.process = await trio.lowlevel.open_process(command, env=environment, **options)
        except BaseException:
            del self._started[started.serial]
            raise
        self._scan_requested.set()
        return started.process

    async def run(self) -> None:
        """Scan for strays until cancelled."""
        try:
            while True:
                with trio.move_on_after(_BUSY_SECONDS if self._is_busy else _IDLE_SECONDS):
                    await self._scan_requested.wait()
                self._scan_requested = trio.Event()
                self._scan(await trio.to_thread.run_sync(_children_if_any))
                await trio.sleep(_SCAN_GAP_SECONDS)
        finally:
            self._started = {}  # the hooks have stopped, so no stray is needed any more
            self._scan(_children_if_any(), is_last=True)

    @property
    def _is_busy(self) -> bool:
        """Whether a command is running or a stray is waiting to be killed."""
        return any(each.is_active for each in self._started.values()) or any(
            orphan.is_stray and not orphan.is_out_of_reach for orphan in self._orphans.values()
        )

    def _scan(self, children: set[_Child], is_last: bool = False) -> None:
        """Kill the strays that are due, and reap dead orphans. `children` may be out of date."""
        running = {n: s for n, s in self._started.items() if not _is_reaped(s.process)}
        before, self._started = self._started, running
        known = {each.process.pid for each in before.values() if each.process is not None}
        self._orphans = {
            child: self._orphans.get(child) or _Orphan(self._serial)
            for child in sorted(children)
            if child[0] not in known
        }
        # A process that started after an orphan was seen cannot be its origin. A process that is
        # still starting may itself be the "orphan", and must not be reaped here.
        starting = min((n for n, s in running.items() if s.process is None), default=inf)
        active = min((n for n, s in running.items() if s.is_active), default=inf)
        for (pid, start_time), orphan in self._orphans.items():
            process = read_process(pid)
            if process is None or process.start_time != start_time:
                continue
            if process.parent != os.getpid():
                continue
            if process.is_dead:
                if starting > orphan.serial:
                    _reap(pid)
                continue
            # Remember a match, because a later exec may clear the environment.
            orphan.is_stray = orphan.is_stray or self._is_stray(pid)
            if orphan.is_stray and active > orphan.serial:
                if is_last or (orphan.kill_at or inf) <= trio.current_time():
                    self._signal(pid, orphan, signal.SIGKILL)
                elif orphan.kill_at is None:
                    self._signal(pid, orphan, signal.SIGTERM)

    def _is_stray(self, pid: int) -> bool:
        return not self._has_foreign_orphans or read_variable(pid, MARK_VARIABLE) == self._mark

    def _signal(self, pid: int, orphan: _Orphan, number: int) -> None:
        fields = {
            "pid": pid,
            "command": _command(pid),
            "handler": read_variable(pid, HANDLER_VARIABLE),
        }
        try:
            if os.getpgid(pid) == pid:
                os.killpg(pid, number)
            else:
                os.kill(pid, number)
        except ProcessLookupError:
            return
        except PermissionError:
            orphan.is_out_of_reach = True
        if orphan.kill_at is None:
            orphan.kill_at = trio.current_time() + GRACE_S
            if orphan.is_out_of_reach:
                message = (
                    "a process that a handler left behind belongs to another user: it keeps running"
                )
            else:
                message = "a process that a handler left behind is killed"
                self.killed += 1
            self._log.warning(message, **fields)
        _reap(pid)  # if it has not exited yet, the next scan reaps it


def _is_reaped(process: trio.Process | None) -> bool:
    """Return whether the process has been reaped, so that its pid may have been reused."""
    return process is not None and process.returncode is not None


def _reap(pid: int) -> None:
    try:
        os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:
        pass  # already reaped


def _children_if_any() -> set[_Child]:
    """Return the children, or an empty set if no descriptor is free. The next scan retries."""
    try:
        return _children()
    except OSError:
        return set()


def _children() -> set[_Child]:
    """Return this process's children."""
    pids, read = process_tree.list_processes()
    found = filter(None, map(read, pids))
    return {(each.pid, each.start_time) for each in found if each.parent == os.getpid()}


def _command(pid: int) -> str:
    return b" ".join(read_strings(pid, "cmdline")).decode(errors="replace").strip()
