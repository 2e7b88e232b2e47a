"""A worker's share of the machine, in containers and on systems without /proc."""

import os
from pathlib import Path

import pytest

from tests.harness.waiting import until_sync
from tremula.runtime.processes.resources import core_count, resident_bytes

V1 = "4:cpu,cpuacct:/pod/app\n3:cpuset:/\n0::/\n", "cgroup"
V2 = "0::/pod/app\n", "cgroup2"


@pytest.mark.parametrize(
    ("version", "root", "files", "quota"),
    [
        (V2, "/", {"pod/app/cpu.max": "50000 100000"}, 1),
        (V2, "/", {"pod/app/cpu.max": "max 100000", "pod/cpu.max": "100000 100000"}, 1),
        (V2, "/", {"pod/app/cpu.max": "150000 100000"}, 2),
        (V2, "/", {"pod/app/cpu.max": "max 100000"}, None),
        (V1, "/pod/app", {"cpu.cfs_quota_us": "20000", "cpu.cfs_period_us": "100000"}, 1),
        (V1, "/", {"cpu.cfs_quota_us": "-1", "cpu.cfs_period_us": "100000"}, None),
    ],
)
def test_a_cpu_quota_limits_the_cores(
    tmp_path: Path, version: tuple[str, str], root: str, files: dict[str, str], quota: int | None
) -> None:
    """The quota may be an ancestor's, and a container may see only its own cgroup."""
    cores = len(os.sched_getaffinity(0))
    assert core_count(tmp_path) == cores
    groups, kind = version
    mount = f"30 20 0:26 {root} {tmp_path} rw shared:4 - {kind} cgroup rw"
    for name, text in {"self/cgroup": groups.strip(), "self/mountinfo": mount, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert core_count(tmp_path) == min(cores, quota or cores)


@pytest.mark.skipif(not os.path.exists("/bin/ps"), reason="needs ps")
def test_memory_is_measured_without_proc(tmp_path: Path) -> None:
    """`ps` gives about the same size."""
    measured = until_sync(lambda: resident_bytes(os.getpid(), tmp_path))
    assert measured == pytest.approx(resident_bytes(os.getpid()), rel=0.5)
