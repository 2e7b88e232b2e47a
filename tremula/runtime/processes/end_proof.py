"""Prove that all code of a worker on this machine has ended (docs/adr/0115). Linux only.

A worker keeps a *record*, a file of JSON lines that it and its keepers lock while they live:

    {"boot": ..., "file": ..., ...}    where it runs; see `_describe_place`
    ["jobs", QUEUE, MEMBER]            a session that another worker may end, or
    ["hooks", SECRET]
    1                                  a keeper, which writes 0 here when its descendants are gone

A free lock alone proves nothing: a copy is unlocked too, and a descendant can outlive its keeper.
"""

import fcntl
import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from tremula.runtime.processes.process_tree import read_process

ENDED: Final = b"0"
_RUNNING: Final = b"1"
_CGROUPS: Final = ("/sys/fs/cgroup/unified", "/sys/fs/cgroup")  # beside version 1, or alone


class WorkerRecord:
    """The record of this process."""

    def __init__(self, path: Path) -> None:
        """Raises OSError."""
        self.path = path
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        self._size = 0
        self._keepers: list[int] = []  # the offsets of their lines
        fcntl.flock(self._descriptor, fcntl.LOCK_SH)
        self._append(json.dumps(_describe_place(self._descriptor)).encode())

    def add_session(self, *session: str) -> None:
        with suppress(OSError):  # then its lease applies
            self._append(json.dumps(session).encode())

    def add_keeper(self) -> int | None:
        """Return a locked descriptor, to which a new keeper writes ENDED. The caller closes it."""
        descriptor = None
        try:
            offset = self._free_keeper_line()
            descriptor = os.open(f"/proc/self/fd/{self._descriptor}", os.O_WRONLY)
            fcntl.flock(descriptor, fcntl.LOCK_SH)
            os.pwrite(descriptor, _RUNNING, offset)
            os.lseek(descriptor, offset, os.SEEK_SET)
        except OSError:
            os.pwrite(self._descriptor, b"#", 0)  # it would miss a keeper, so it must not parse
            if descriptor is not None:
                os.close(descriptor)
            return None
        return descriptor

    def touch(self) -> None:
        with suppress(OSError):
            os.utime(self._descriptor)

    def delete(self) -> None:
        """Remove it, because the worker has ended its sessions itself."""
        self.path.unlink(missing_ok=True)
        os.close(self._descriptor)

    def _free_keeper_line(self) -> int:
        content = os.pread(self._descriptor, self._size, 0)
        for offset in self._keepers:
            if content.startswith(ENDED, offset):
                return offset
        self._keepers.append(self._append(_RUNNING))
        return self._keepers[-1]

    def _append(self, line: bytes) -> int:
        offset = self._size
        if os.pwrite(self._descriptor, line + b"\n", offset) <= len(line):
            raise OSError("the disk is full")
        self._size += len(line) + 1
        return offset


def ended_sessions(path: Path) -> list[list[str]] | None:
    """Return the sessions in a record, or None without proof that all of their code has ended."""
    try:
        with open(path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            then, *lines = map(json.loads, file)
            now = _describe_place(file.fileno())
        is_same_file = (then["boot"], then["file"]) == (now["boot"], now["file"])
        have_keepers_ended = int(_RUNNING) not in lines
        if is_same_file and (
            have_keepers_ended or _is_namespace_gone(then, now) or _is_cgroup_gone(then, now)
        ):
            return [each for each in lines if isinstance(each, list)]
    except OSError, ValueError, LookupError, TypeError:
        pass  # It is locked, deleted or damaged.
    return None


def _is_namespace_gone(then: dict[str, Any], now: dict[str, Any]) -> bool:
    """The kernel kills a PID namespace with its first process, and only then reuses its number."""
    old, new = then["namespace"], now["namespace"]
    is_reused = old and new and old["id"] == new["id"] and old["created"] != new["created"]
    return bool(then["pid"] == 1 or is_reused)


def _is_cgroup_gone(then: dict[str, Any], now: dict[str, Any]) -> bool:
    """Only an empty cgroup can be removed. A container sees another part of the hierarchy."""
    old, new = then["cgroup"], now["cgroup"]
    if not (old and new and old["root"] == new["root"]):
        return False
    try:
        return bool(_file_id(old["path"]) != old["id"])
    except FileNotFoundError:
        return True


def _describe_place(descriptor: int) -> dict[str, Any]:
    """Identify the boot, the file, and what contains this process. Raises OSError."""
    return {
        "boot": Path("/proc/sys/kernel/random/boot_id").read_text(),
        "file": _file_id(descriptor),
        "pid": os.getpid(),
        "namespace": _describe_namespace(),
        "cgroup": _describe_cgroup(),
    }


def _describe_namespace() -> dict[str, Any] | None:
    with suppress(OSError):
        # /proc may belong to another namespace, and a time namespace shifts the start times.
        if os.readlink("/proc/self") == str(os.getpid()) and (first := read_process(1)):
            offsets = Path("/proc/self/timens_offsets")
            shift = offsets.read_text() if offsets.exists() else ""
            return {"id": [*_file_id("/proc/self/ns/pid"), shift], "created": first.start_time}
    return None


def _describe_cgroup() -> dict[str, Any] | None:
    with suppress(OSError, StopIteration):
        root = next(each for each in _CGROUPS if os.path.exists(f"{each}/cgroup.controllers"))
        lines = Path("/proc/self/cgroup").read_text().splitlines()
        path = root + next(line.removeprefix("0::") for line in lines if line.startswith("0::"))
        if str(os.getpid()) in Path(path, "cgroup.procs").read_text().split():
            return {"root": _file_id(root), "path": path, "id": _file_id(path)}
    return None


def _file_id(file: int | str) -> list[int]:
    status = os.stat(file)
    return [status.st_dev, status.st_ino]
