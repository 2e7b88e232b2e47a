"""Measure the processor time of one thread from another, with that of its subprocesses on Linux.

No call here releases the GIL. Beside threads that compute, taking it back would cost several
milliseconds each time.
"""

import ctypes
import os
import sys
import threading
import time
from collections.abc import Iterator
from functools import cache
from typing import Final, NamedTuple

from tremula.clocks import while_awake

_FILE_BYTES_MAX: Final = 4096
_THREAD_BASIC_INFO: Final = 3  # this and the next are from mach/thread_info.h
_TH_STATE_RUNNING: Final = 1


class Sample(NamedTuple):
    """What a thread has done since the previous sample."""

    elapsed_s: float
    used_s: float = 0.0  # of processor time
    delayed_s: float = 0.0  # it was ready to run, but no core was free
    is_runnable: bool = False  # at this moment. A thread that waits for the GIL is not

    @property
    def is_blocked(self) -> bool:
        """Whether it has not even waited for the GIL, which wakes a thread every 5 ms."""
        return not (self.used_s or self.is_runnable)


class ThreadMeter:
    """Measures the thread that creates it. On an unknown system, that always seems blocked."""

    def __init__(self) -> None:
        self.sampled_at = while_awake()

    def sample(self) -> Sample:
        previous = self.sampled_at
        self.sampled_at = while_awake()
        return self._measure(self.sampled_at - previous)

    def _measure(self, elapsed_s: float) -> Sample:
        return Sample(elapsed_s)


def meter_for_this_thread() -> ThreadMeter:
    """Hot path."""
    if hasattr(time, "pthread_getcpuclockid"):
        return _LinuxMeter(time.pthread_getcpuclockid(threading.get_ident()))
    return _MachMeter() if _has_mach() else ThreadMeter()


class _Totals(NamedTuple):
    used_s: float
    delayed_s: float | None  # None if it is unknown


class _LinuxMeter(ThreadMeter):
    """The thread and each subprocess have a folder in /proc."""

    def __init__(self, clock: int) -> None:
        super().__init__()
        self._clock = clock
        self._folder = f"/proc/self/task/{threading.get_native_id()}"
        self._totals = {self._folder: _Totals(time.clock_gettime(self._clock), None)}
        self._is_asleep = False

    def _measure(self, elapsed_s: float) -> Sample:
        if self._is_asleep and _read_clock(self._clock) == self._totals[self._folder].used_s:
            return Sample(elapsed_s)
        totals = {}
        used_s = delayed_s = 0.0
        is_runnable = False
        for folder, clock in [(self._folder, self._clock), *_descendants(self._folder)]:
            now = totals[folder] = _Totals(_read_clock(clock), _read_delay_s(folder))
            before = self._totals.get(folder)
            if before is None:  # an earlier step of this thread may have started it
                used_s += min(now.used_s, elapsed_s)
            else:
                used_s += max(now.used_s - before.used_s, 0)
                if now.delayed_s is not None and before.delayed_s is not None:
                    delayed_s += now.delayed_s - before.delayed_s
            is_runnable |= _read(f"{folder}/stat").rpartition(b") ")[2].startswith(b"R")
        self._totals = totals
        sample = Sample(elapsed_s, used_s, min(delayed_s, elapsed_s), is_runnable)
        self._is_asleep = sample.is_blocked and len(totals) == 1
        return sample


def _descendants(folder: str) -> Iterator[tuple[str, int]]:
    """Yield the folder and the clock of each process that a thread has started, and of theirs."""
    for pid in map(int, _read(f"{folder}/children").split()):
        child = f"/proc/{pid}/task/{pid}"
        clock = ctypes.c_int()
        if _libc().clock_getcpuclockid(pid, ctypes.byref(clock)) == 0:
            yield child, clock.value
            yield from _descendants(child)


def _read_clock(clock: int) -> float:
    try:
        return time.clock_gettime(clock)
    except OSError:  # its thread or process has exited
        return 0.0


def _read_delay_s(folder: str) -> float | None:
    fields = _read(f"{folder}/schedstat").split()
    return int(fields[1]) / 1e9 if fields else None


def _read(path: str) -> bytes:
    """Return a small file of /proc, or nothing if it is missing."""
    libc = _libc()
    descriptor = libc.open(path.encode(), os.O_RDONLY | os.O_CLOEXEC)
    if descriptor < 0:
        return b""
    buffer = ctypes.create_string_buffer(_FILE_BYTES_MAX)
    size = libc.read(descriptor, buffer, ctypes.c_size_t(_FILE_BYTES_MAX))
    libc.close(descriptor)
    return buffer.raw[: max(size, 0)]


class _MachMeter(ThreadMeter):
    def __init__(self) -> None:
        super().__init__()
        self._port = _libc().pthread_mach_thread_np(ctypes.c_void_p(threading.get_ident()))
        self._used_s, _ = self._read_info()

    def _measure(self, elapsed_s: float) -> Sample:
        before_s = self._used_s
        self._used_s, is_runnable = self._read_info()
        return Sample(elapsed_s, max(self._used_s - before_s, 0), is_runnable=is_runnable)

    def _read_info(self) -> tuple[float, bool]:
        info = (ctypes.c_int * 10)()  # a `thread_basic_info`, which stays zero after an error
        count = ctypes.c_uint(len(info))
        _libc().thread_info(self._port, _THREAD_BASIC_INFO, info, ctypes.byref(count))
        user_s, user_us, system_s, system_us, _, _, state = info[:7]
        return user_s + system_s + (user_us + system_us) / 1e6, state == _TH_STATE_RUNNING


@cache
def _has_mach() -> bool:
    return sys.platform == "darwin" and hasattr(_libc(), "pthread_mach_thread_np")


@cache
def _libc() -> ctypes.PyDLL:
    """Unlike those of a `CDLL`, its calls keep the GIL."""
    return ctypes.PyDLL(None)
