"""Delay the `fsync` and `fdatasync` calls of a server that a test or benchmark starts.

    disk = SlowDisk(folder)
    cluster.nodes["b"].wrapper = disk.wrapper  # before the node starts
    disk.set_delay(0.2)  # at any time

A seccomp filter hands each call to a supervisor, which lets it continue after the delay. Concurrent
calls wait concurrently. Unlike LD_PRELOAD, this works for Go programs. It needs Linux 5.19.
"""

import ctypes
import fcntl
import heapq
import mmap
import os
import select
import struct
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

# The numbers of seccomp, fsync and fdatasync.
_SYSCALLS = {"x86_64": (317, 74, 75), "aarch64": (277, 82, 83)}
# The number of pidfd_open on every architecture. Portable builds of Python lack `os.pidfd_open`.
_PIDFD_OPEN = 434
# From linux/prctl.h, linux/filter.h and linux/seccomp.h.
_SET_NO_NEW_PRIVS, _SET_MODE_FILTER = 38, 1
_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_ALLOW, _USER_NOTIF = 0x7FFF0000, 0x7FC00000
_NEW_LISTENER, _WAIT_KILLABLE_RECV = 8, 32
_NOTIF_RECV, _NOTIF_SEND, _NOTIF_BYTES, _CONTINUE = 0xC0502100, 0xC0182101, 80, 1

_DELAY = struct.Struct("dd64p")  # see `set_delay`
_NOTIFICATION = struct.Struct("QI20xi")  # its id, the thread, and the call's first argument


class SlowDisk:
    """The delay of all programs whose command begins with `wrapper`. It starts at zero."""

    def __init__(self, folder: Path) -> None:
        descriptor, self._file = tempfile.mkstemp(prefix="fsync-delay-", dir=folder)
        os.close(descriptor)
        self.wrapper = (sys.executable, "-I", __file__, self._file)
        self.set_delay(0)

    def set_delay(self, seconds: float, *, file_name: str = "", file_s: float = 0) -> None:
        """Add `seconds` to each call that begins from now on, or `file_s` for the named file."""
        with open(self._file, "r+b") as file:
            file.write(_DELAY.pack(seconds, file_s, file_name.encode()))


def _install_filter() -> int:
    """Intercept the calls of this process and its descendants, and return the listener."""
    seccomp, fsync, fdatasync = _SYSCALLS[os.uname().machine]
    rules = [
        (_LOAD, 0, 0, 0),
        (_JUMP_IF_EQUAL, 2, 0, fsync),
        (_JUMP_IF_EQUAL, 1, 0, fdatasync),
        (_RETURN, 0, 0, _ALLOW),
        (_RETURN, 0, 0, _USER_NOTIF),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
    program = struct.pack("HP", len(rules), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    flags = _NEW_LISTENER | _WAIT_KILLABLE_RECV
    listener: int = libc.syscall(seccomp, _SET_MODE_FILTER, flags, program)
    if listener < 0:
        raise OSError(ctypes.get_errno(), "could not install the seccomp filter")
    return listener


def _file_name(thread: int, descriptor: int) -> str:
    return Path(f"/proc/{thread}/fd/{descriptor}").readlink().name


def _supervise(listener: int, server: int, delay: mmap.mmap) -> None:
    """Let each call continue when it is due, until the pidfd `server` reports an exit."""
    calls: list[tuple[float, int]] = []  # a heap of due times and ids
    while True:
        timeout_s = max(calls[0][0] - time.monotonic(), 0) if calls else None
        readable, _, _ = select.select([listener, server], [], [], timeout_s)
        if server in readable:
            return
        with suppress(FileNotFoundError):  # the caller was interrupted or killed
            if readable:
                notification = fcntl.ioctl(listener, _NOTIF_RECV, bytes(_NOTIF_BYTES))
                call, thread, descriptor = _NOTIFICATION.unpack_from(notification)
                delay_s, file_s, file_name = _DELAY.unpack(delay)
                if file_name and file_name.decode() == _file_name(thread, descriptor):
                    delay_s = file_s
                heapq.heappush(calls, (time.monotonic() + delay_s, call))
            while calls and calls[0][0] <= time.monotonic():
                _, call = heapq.heappop(calls)
                fcntl.ioctl(listener, _NOTIF_SEND, struct.pack("QqiI", call, 0, 0, _CONTINUE))


def _main(delay_file: str, *command: str) -> None:
    """Start the supervisor, and become the server, so that it has the pid that its parent knows."""
    with open(delay_file, "r+b") as file:
        delay = mmap.mmap(file.fileno(), _DELAY.size)
    server = ctypes.CDLL(None).syscall(_PIDFD_OPEN, os.getpid(), 0)
    listener = _install_filter()
    if os.fork() == 0:
        if os.fork() == 0:  # not a child of the server, whose resources are measured
            _supervise(listener, server, delay)
        os._exit(0)
    os.wait()
    os.execvp(command[0], command)


if __name__ == "__main__":
    _main(*sys.argv[1:])
