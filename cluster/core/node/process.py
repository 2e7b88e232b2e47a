"""Tune a node's process: its garbage collector, memory allocation and scheduling.

Each setting was measured to matter for writes or reads. ADR 0013 has the figures.
"""

from __future__ import annotations

import ctypes
import gc
import os
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from cluster.core.net import descriptors

if TYPE_CHECKING:
    from cluster.core.config.models import Scheduling  # a gateway would import much of the node

COLLECTOR_THRESHOLDS: Final = (100_000, 50, 100)
COLLECT_EVERY_S: Final = 60.0
KEPT_FREE_BYTES: Final = 64 << 20
MAPPED_FROM_BYTES: Final = 32 << 20  # the maximum that glibc accepts
ARENAS_MAX: Final = 2  # each keeps its own free memory; the default is eight per processor
_M_TRIM_THRESHOLD: Final = -1  # from glibc's malloc.h
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_MADV_HUGEPAGE: Final = 14  # from Linux's mman.h
_MADV_COLLAPSE: Final = 25  # since Linux 6.1
_HUGE_PAGES: Final = Path("/sys/kernel/mm/transparent_hugepage")
_STATUS: Final = Path("/proc/self/status")


def settle(scheduling: Scheduling) -> dict[str, str]:
    """Tune the process. Call this once, before the node does any work or starts threads.

    All settings are optional. Return those that the system refused, with the reasons.
    """
    # A node creates and frees a million small objects a second, with hardly any cycles. At the
    # default thresholds, the collector would traverse the retained log again and again.
    gc.freeze()
    gc.set_threshold(*COLLECTOR_THRESHOLDS)
    _keep_free_memory()
    use_huge_pages()
    settings = {"open_files": descriptors.raise_limit}
    if scheduling == "batch" and hasattr(os, "SCHED_BATCH"):
        settings["batch_scheduling"] = _schedule_as_batch
    return {name: reason for name, setting in settings.items() if (reason := _try_setting(setting))}


async def collect_garbage() -> None:
    """Collect reference cycles periodically, until cancelled.

    A quiet node takes hours to reach the threshold, which counts objects. A few of those can hold
    large buffers, such as the TLS session of a failed connection. All generations are collected,
    because the old ones would reach their thresholds only after years.
    """
    while True:
        await trio.sleep(COLLECT_EVERY_S)
        gc.collect()


def _try_setting(setting: Callable[[], None]) -> str | None:
    """Apply a setting, and return why it was refused, if it was."""
    if _has_seccomp_filter() and (number := _killed_by(setting)):
        return f"seccomp kills the calling process ({signal.Signals(number).name})"
    try:
        setting()
    except (OSError, ValueError) as error:
        return str(error)
    return None


def _has_seccomp_filter() -> bool:
    """Return whether a seccomp filter may forbid some system calls."""
    try:
        return "\nSeccomp:\t2" in _STATUS.read_text()
    except OSError:
        return False


def _killed_by(setting: Callable[[], None]) -> int:
    """Try a setting in a child process, and return the signal that killed it, or 0. A system call
    filter may return an error or kill the process, which is systemd's default."""
    child = os.fork()
    if child == 0:
        try:
            setting()
        finally:
            os._exit(0)
    _, status = os.waitpid(child, 0)
    return os.WTERMSIG(status) if os.WIFSIGNALED(status) else 0


def _schedule_as_batch() -> None:
    if sys.platform == "linux":
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def _keep_free_memory() -> None:
    """Make malloc keep free memory at the end of the heap, which it would otherwise return and
    fault in again with every message. Setting either threshold turns off its automatic choice of
    the mmap threshold, so both are set."""
    try:
        library = ctypes.CDLL(None)
        library.mallopt(_M_TRIM_THRESHOLD, KEPT_FREE_BYTES)
        library.mallopt(_M_MMAP_THRESHOLD, MAPPED_FROM_BYTES)
        library.mallopt(_M_ARENA_MAX, ARENAS_MAX)
    except AttributeError, OSError:
        pass  # the C library is not glibc


def use_huge_pages() -> None:
    """Move the interpreter's memory into huge pages.

    Each turn of the event loop touches much of it, and looking up thousands of small pages costs a
    tenth of a node's time. This does nothing if huge pages are disabled or unavailable.
    """
    try:
        if "[never]" in (_HUGE_PAGES / "enabled").read_text():
            return
        page = int((_HUGE_PAGES / "hpage_pmd_size").read_text())
        mappings = list(_anonymous_mappings())
    except OSError:
        return
    advise = ctypes.CDLL(None).madvise
    advise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
    for start, end, is_heap in mappings:
        first, last = -(-start // page) * page, end // page * page
        if is_heap and last > first:
            advise(first, last - first, _MADV_HUGEPAGE)  # also applies to later growth
        for address in range(first, last, page):
            advise(address, page, _MADV_COLLAPSE)  # an error is harmless: the pages stay small


def _anonymous_mappings() -> Iterator[tuple[int, int, bool]]:
    """Yield the start and end of each writable anonymous mapping, and whether it is the heap."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, rights, _, _, inode, *name = line.split()
        if inode == "0" and rights.startswith("rw") and name in ([], ["[heap]"]):
            start, end = (int(address, 16) for address in addresses.split("-"))
            yield start, end, bool(name)
