"""Processes that handlers left behind outside of their group, found and ended. Linux.

A command that ends takes its process group along (`shell`). A daemon left the group before that: it
made a session of its own, and whoever had started it ended. Such an orphan is handed to the nearest
"child subreaper" above it. `Strays.adopt` makes this process one, so that each of them becomes its
child. A stray is killed once every command has ended that ran when it was first seen: until then it
may be a helper that a command still needs.

Other orphans come here too: what an entrypoint started before it became the node, and where the
node is the first process of a container, whatever anybody leaves there. Those are not killed, only
buried when they have ended, as the first process has to. What tells them from strays:

    the node had no child when it began, and is  each orphan descends from what was started here:
    not the first process                        all are strays, also with an emptied environment
    otherwise                                    strays carry the mark of this process in their
                                                 environment, which children inherit

Only the process of a real node adopts. The property is not inherited: handler hosts, and nodes that
another process starts, are as they were.
"""

import ctypes
import os
import secrets
import signal
from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, Final, NamedTuple

import trio

from hooks.handlers.shell import ATTEMPT_VARIABLE, HANDLER_VARIABLE
from hooks.ports import Log

MARK_VARIABLE: Final = "TREMULA_HOOK_MARK"  # in the environment of everything that is started here
_SET_CHILD_SUBREAPER: Final = 36  # of prctl
_LOOK_SECONDS: Final = 5.0  # between two looks when nothing happens
_BUSY_SECONDS: Final = 0.5  # while a command runs or a stray is known
_PAUSE_SECONDS: Final = 0.1  # at the least
_STAT_BYTES_MAX: Final = 4096


@dataclass(slots=True)
class _Started:
    """A process that was started here."""

    serial: int
    is_command: bool
    process: trio.Process | None = None  # None while it is being started

    @property
    def is_underway(self) -> bool:
        """Whether what is seen now may still belong to it."""
        if self.process is None:
            return True
        return self.is_command and self.process.returncode is None


class _Child(NamedTuple):
    """A child of this process; its start time tells it from a later one with its number."""

    pid: int
    born: bytes


@dataclass(slots=True)
class _Orphan:
    """A child that was not started here."""

    serial: int  # of what was started last when it was first seen
    is_stray: bool = False
    is_told: bool = False
    is_out_of_reach: bool = False  # it belongs to another user now


class Strays:
    """Starts processes, knows them, and ends what they leave behind."""

    def __init__(self, log: Log) -> None:
        self.killed = 0
        self._log = log
        self._mark = secrets.token_hex(8)
        self._has_strangers = True
        self._started: dict[int, _Started] = {}  # by serial
        self._serial = 0
        self._orphans: dict[_Child, _Orphan] = {}
        self._wanted = trio.Event()

    def adopt(self) -> bool:
        """Let what our descendants leave behind become children of this process; False where the
        system has no such thing. Call it before anything is started."""
        try:
            # who has no child has no other descendants either
            self._has_strangers = os.getpid() == 1 or bool(_children())
            return bool(ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0)
        except (AttributeError, OSError):
            return False

    @property
    def known(self) -> int:
        """Strays that were seen and are not buried yet."""
        return sum(orphan.is_stray for orphan in self._orphans.values())

    async def spawn(self, command: Any, *, env: Mapping[str, str], **options: Any) -> trio.Process:
        """As trio.lowlevel.open_process, with an environment that is marked here."""
        self._serial += 1
        environment = {**env, MARK_VARIABLE: self._mark}
        is_command = ATTEMPT_VARIABLE in env
        started = self._started[self._serial] = _Started(self._serial, is_command)
        try:
            started.process = await trio.lowlevel.open_process(command, env=environment, **options)
        except BaseException:
            del self._started[started.serial]
            raise
        self._wanted.set()
        return started.process

    async def run(self) -> None:
        """Look for strays while commands run and after, until cancelled."""
        try:
            while True:
                with trio.move_on_after(_BUSY_SECONDS if self._is_busy else _LOOK_SECONDS):
                    await self._wanted.wait()
                self._wanted = trio.Event()
                self._look(await trio.to_thread.run_sync(_children_if_any))
                await trio.sleep(_PAUSE_SECONDS)
        finally:
            self._started = {}  # the hooks have stopped: what they started has no use any more
            self._look(_children_if_any())

    @property
    def _is_busy(self) -> bool:
        """Whether a command runs or a stray is to be ended: then something may be due soon."""
        return any(each.is_underway for each in self._started.values()) or any(
            orphan.is_stray and not orphan.is_out_of_reach for orphan in self._orphans.values()
        )

    def _look(self, children: set[_Child]) -> None:
        """Kill the strays whose time has come, and bury the dead; `children` may have changed."""
        running = {n: s for n, s in self._started.items() if not _is_over(s.process)}
        before, self._started = self._started, running
        known = {each.process.pid for each in before.values() if each.process is not None}
        self._orphans = {
            child: self._orphans.get(child) or _Orphan(self._serial)
            for child in sorted(children)
            if child.pid not in known
        }
        # What was started or has begun after an orphan was seen cannot have brought it here. One
        # that is being started may be the "orphan" itself, and is not ours to bury.
        starting = min((n for n, s in running.items() if s.process is None), default=inf)
        underway = min((n for n, s in running.items() if s.is_underway), default=inf)
        for child, orphan in self._orphans.items():
            facts = _facts(child.pid)
            if facts is None or not _is_child(facts) or facts[19] != child.born:
                continue
            if facts[0] == b"Z":
                if starting > orphan.serial:
                    _bury(child.pid)
                continue
            # once is enough: its next program may have been given an empty environment
            orphan.is_stray = orphan.is_stray or self._is_stray(child.pid)
            if orphan.is_stray and underway > orphan.serial:
                self._end(child.pid, orphan)

    def _is_stray(self, pid: int) -> bool:
        return not self._has_strangers or _variable(pid, MARK_VARIABLE) == self._mark

    def _end(self, pid: int, orphan: _Orphan) -> None:
        facts = {"pid": pid, "command": _command(pid), "handler": _variable(pid, HANDLER_VARIABLE)}
        try:
            if os.getpgid(pid) == pid:
                os.killpg(pid, signal.SIGKILL)
            else:
                os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            return
        except PermissionError:
            orphan.is_out_of_reach = True
        if not orphan.is_told:
            orphan.is_told = True
            if orphan.is_out_of_reach:
                what = "a process that a handler left behind belongs to another user: it runs on"
            else:
                what = "a process that a handler left behind is killed"
                self.killed += 1
            self._log.warning(what, **facts)
        _bury(pid)  # what has not ended yet is buried by the next look


def _is_over(process: trio.Process | None) -> bool:
    """Whether it has ended and was buried, so that its pid may be another's."""
    return process is not None and process.returncode is not None


def _bury(pid: int) -> None:
    try:
        os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:
        pass  # somebody was faster


def _children_if_any() -> set[_Child]:
    """None also when it cannot look now, for want of a descriptor: the next look will."""
    try:
        return _children()
    except OSError:
        return set()


def _children() -> set[_Child]:
    """The children of this process. Only some kernels list them, so it looks at all there are."""
    found = set()
    for name in os.listdir("/proc"):
        if name.isdigit() and (facts := _facts(int(name))) and _is_child(facts):
            found.add(_Child(int(name), facts[19]))
    return found


def _is_child(facts: list[bytes]) -> bool:
    return int(facts[1]) == os.getpid()


def _facts(pid: int) -> list[bytes] | None:
    """The fields of /proc/PID/stat behind the name: state, parent, ... start time at 19. HOT."""
    try:
        descriptor = os.open(f"/proc/{pid}/stat", os.O_RDONLY | os.O_CLOEXEC)
        try:
            return os.read(descriptor, _STAT_BYTES_MAX).rpartition(b")")[2].split()
        finally:
            os.close(descriptor)
    except OSError:
        return None


def _command(pid: int) -> str:
    return _read(pid, "cmdline").replace(b"\0", b" ").decode(errors="replace").strip()


def _variable(pid: int, name: str) -> str | None:
    """A variable of the environment that its program was given, as far as it may be read."""
    start = f"{name}=".encode()
    for each in _read(pid, "environ").split(b"\0"):
        if each.startswith(start):
            return each.removeprefix(start).decode(errors="replace")
    return None


def _read(pid: int, name: str) -> bytes:
    """A file of /proc/PID; empty if the process has gone or belongs to another user."""
    try:
        with open(f"/proc/{pid}/{name}", "rb") as file:
            return file.read()
    except OSError:
        return b""
