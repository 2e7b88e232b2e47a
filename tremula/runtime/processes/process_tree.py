"""Find and signal all processes that descend from a command, in any process group or session.

Each keeper (the small parent process of a command; see `keeper_main`) imports this module at its
start, so it uses only a few standard modules. The watchdog of a `Command` runs it as a script, to
kill the commands of a parent that has died.
"""

import ctypes
import os
import signal
import sys
import time
from collections import namedtuple
from collections.abc import Callable, Iterator
from functools import cache

GRACE_S = 5.0  # between SIGTERM and SIGKILL, unless a lease or a setting gives another time
LINGER_S = 0.25  # for a filter, as in `exec > >(tee log)`, to finish after the command
KILL_WAIT_S = 2.0  # a process that outlasts SIGKILL for so long is stuck, or another user's
POLL_S = 0.02
SET_DEATH_SIGNAL = 1  # the prctl option for a signal when the parent exits
SET_CHILD_SUBREAPER = 36  # the prctl option to adopt orphaned descendants
ID_VARIABLE = "TREMULA_COMMAND_ID"  # identifies descendants that have left a command's session
_STAT_BYTES_MAX = 4096
_HAS_PROC = os.path.exists("/proc/self/stat")

# `process[:2]`, the pid and the start time, identifies a process even if its pid is reused.
Process = namedtuple("Process", "pid start_time parent group session is_dead")


class ProcessTree:
    """The processes that `is_root` accepts, and their descendants.

    A member that was seen once remains one, even after its parent has exited.
    """

    def __init__(self, is_root: Callable[[Process], bool]) -> None:
        self._is_root = is_root
        self._seen: set[tuple[int, int]] = set()
        self._terminated: set[tuple[int, int]] = set()

    def members(self) -> Iterator[Process]:
        """Yield the living members.

        Parents come before their children, so that a script is signalled before it can react to
        the death of its current step. Otherwise the newest come first, to catch up with forks.
        """
        pids, read = list_processes()
        is_member: dict[int, bool] = {}
        for pid in sorted(pids, reverse=True):
            lineage = []
            while pid not in is_member and (process := read(pid)):
                is_member[pid] = False
                lineage.append(process)
                pid = process.parent
            for process in reversed(lineage):
                if is_member.get(process.parent) or self._is_known(process):
                    is_member[process.pid] = True
                    self._seen.add(process[:2])
                    if not process.is_dead:
                        yield process

    def terminate(self, *, again: bool = False, reached_group: int | None = None) -> bool:
        """Send SIGTERM to the members outside `reached_group`. Return whether there are members.

        Without `again`, no process gets it twice, which many servers take as an order to quit at
        once. What a process starts after its SIGTERM is part of its cleanup, and is spared too.
        """
        members = list(self.members())
        spared: set[int] = set()
        targets = []
        for process in members:
            if not again and (process[:2] in self._terminated or process.parent in spared):
                spared.add(process.pid)
                continue
            self._terminated.add(process[:2])
            # A stopped process could not react. All continue before any exits, because the kernel
            # sends SIGHUP to a group that loses its parent while it has a stopped member.
            send_signal(process.pid, signal.SIGCONT)
            if process.group != reached_group:
                targets.append(process.pid)
        for pid in targets:
            send_signal(pid, signal.SIGTERM)
        return bool(members)

    def kill(self) -> bool:
        """Send SIGKILL to the members, and return whether there were any."""
        has_members = False
        for process in self.members():
            send_signal(process.pid, signal.SIGKILL)
            has_members = True
        return has_members

    def _is_known(self, process: Process) -> bool:
        return process[:2] in self._seen or self._is_root(process)


def send_signal(pid: int, number: int) -> None:
    """Send a signal, unless the process is gone or belongs to another user."""
    try:
        os.kill(pid, number)
    except ProcessLookupError, PermissionError:
        pass


def session_of(pid: int) -> int | None:
    """Return the session of a process. This is much faster than `read_process`."""
    try:
        return os.getsid(pid)
    except OSError:
        return None


def list_processes() -> tuple[list[int], Callable[[int], Process | None]]:
    """Return all pids, and a function that describes one. Few kernels can list children."""
    if _HAS_PROC:
        return [int(name) for name in os.listdir("/proc") if name.isdigit()], cache(read_process)
    import subprocess  # not at the top: the keeper starts faster without it

    command = ["/bin/ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid=", "-o", "stat="]
    found = {}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as ps:
        for *numbers, state in map(str.split, ps.communicate()[0].splitlines()):
            pid, parent, group = map(int, numbers)
            found[pid] = Process(pid, 0, parent, group, session_of(pid), state[0] == "Z")
    found.pop(ps.pid, None)  # it would count as a living child of this process
    return list(found), found.get


def read_process(pid: int) -> Process | None:
    """Read /proc/PID/stat. Return None if the process is gone. Hot path."""
    try:
        descriptor = os.open(f"/proc/{pid}/stat", os.O_RDONLY | os.O_CLOEXEC)
        try:
            fields = os.read(descriptor, _STAT_BYTES_MAX).rpartition(b")")[2].split()
        finally:
            os.close(descriptor)
    except OSError:
        return None
    # The fields after the name: 0 state, 1 parent, 2 group, 3 session, 17 threads, 19 start time. A
    # zombie is dead only if no other thread has outlived its first one.
    is_dead = fields[0] == b"Z" and int(fields[17]) <= 1
    return Process(pid, int(fields[19]), int(fields[1]), int(fields[2]), int(fields[3]), is_dead)


def describe_status(status: int | None) -> str:
    """Describe an exit status in words."""
    if status is None:
        return "still running"
    if status >= 0:
        return f"exit status {status}"
    try:
        return f"killed by {signal.Signals(-status).name}"
    except ValueError:
        return f"killed by signal {-status}"


def read_strings(pid: int, name: str) -> list[bytes]:
    """Read the `cmdline` or the initial `environ` of a process. Return [] if that fails."""
    try:
        with open(f"/proc/{pid}/{name}", "rb") as file:
            return file.read().split(b"\0")
    except OSError:
        return []


def read_variable(pid: int, name: str) -> str | None:
    """Return a variable from a process's initial environment, or None if it is unavailable."""
    start = f"{name}=".encode()
    for each in read_strings(pid, "environ"):
        if each.startswith(start):
            return each.removeprefix(start).decode(errors="replace")
    return None


def prctl(option: int, value: int) -> bool:
    """Set an option of this process. Return False if the system does not have it."""
    function = getattr(ctypes.CDLL(None), "prctl", None)
    return function is not None and function(option, value, 0, 0, 0) == 0


def _kill_commands(commands: list[str]) -> None:
    """Kill the processes of commands, given as SESSION:ID, whose parent has died."""
    ids = dict(command.split(":") for command in commands)

    def is_root(each: Process) -> bool:
        return str(each.session) in ids or read_variable(each.pid, ID_VARIABLE) in ids.values()

    tree = ProcessTree(is_root)
    deadline = time.monotonic() + KILL_WAIT_S
    while tree.kill() and time.monotonic() < deadline:
        time.sleep(POLL_S)


if __name__ == "__main__":
    _kill_commands(sys.argv[1:])
