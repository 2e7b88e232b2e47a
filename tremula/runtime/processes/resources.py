"""The cores that this process may use, and the memory that a process occupies."""

import math
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import IO, Final

PROC: Final = Path("/proc")
PS_INTERVAL_S: Final = 0.5  # without /proc, each measurement starts a program
PS_S_MAX: Final = 2.0


def core_count(proc: Path = PROC) -> int:
    """Return the number of usable cores, or a container's CPU quota if that is less, rounded up."""
    cores = os.cpu_count() or 1
    if hasattr(os, "sched_getaffinity"):
        cores = len(os.sched_getaffinity(0))
    with suppress(OSError, ValueError):  # the system has no cgroups
        cores = math.ceil(min([cores, *map(_quota, _cgroup_folders(proc))]))
    return cores


def _cgroup_folders(proc: Path) -> Iterator[Path]:
    """Yield this process's cgroups and their ancestors, whose quotas apply too."""
    groups = {}  # by the type of their file system
    for line in (proc / "self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            groups["cgroup2"] = Path(path)
        elif "cpu" in controllers.split(","):
            groups["cgroup"] = Path(path)
    for line in (proc / "self/mountinfo").read_text(errors="replace").splitlines():
        mount, _, source = line.partition(" - ")
        group = groups.get(source.partition(" ")[0])
        if group is not None:
            root, mount_point = mount.split()[3:5]
            inside = group.relative_to(root) if group.is_relative_to(root) else Path()
            yield from (mount_point / each for each in (inside, *inside.parents))


def _quota(folder: Path) -> float:
    """Return the limit of one cgroup, in cores."""
    try:
        if (folder / "cpu.max").exists():
            quota, period = (folder / "cpu.max").read_text().split()
        else:
            quota = (folder / "cpu.cfs_quota_us").read_text().strip()
            period = (folder / "cpu.cfs_period_us").read_text()
    except OSError:
        return math.inf
    return math.inf if quota in ("max", "-1") else int(quota) / int(period)


def resident_bytes(pid: int, proc: Path = PROC) -> int:
    """Return the memory that a process occupies, or 0 if that is unknown."""
    try:
        pages = (proc / f"{pid}/statm").read_bytes().split()[1]
    except OSError:
        if (proc / "self/statm").exists():
            return 0  # it has exited
        return _sizes_from_ps(time.monotonic() // PS_INTERVAL_S).get(pid, 0)
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


@lru_cache(maxsize=1)
def _sizes_from_ps(_interval: float) -> dict[int, int]:
    command = ["/bin/ps", "-A", "-o", "pid=", "-o", "rss="]
    try:
        lines = subprocess.check_output(command, stderr=subprocess.DEVNULL, timeout=PS_S_MAX)
        return {int(pid): int(kib) * 1024 for pid, kib in map(bytes.split, lines.splitlines())}
    except OSError, ValueError, subprocess.SubprocessError:
        return {}


def memory_file(name: str) -> IO[bytes]:
    """Open an anonymous file. A container may have no writable folder."""
    if hasattr(os, "memfd_create"):
        return open(os.memfd_create(name), "r+b")
    return tempfile.TemporaryFile()
