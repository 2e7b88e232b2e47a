"""Sample the resources of the servers' processes, and judge whether they stay level."""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

ROLES: Final = {
    "cluster.gateway": "gateway",
    "hooks.handlers.host_main": "handlers",
    "hooks.templates.worker_main": "templates",
    "hooks.conditions.worker_main": "conditions",
}
"""The long-lived children of a node, by their module."""
MEMORY_SHARE_MAX: Final = 0.05
MEMORY_MIB_SLACK: Final = 2.0
COUNT_SLACK: Final = 3


class Sample(NamedTuple):
    rss_mib: float
    descriptors: float
    threads: float
    cpu_s: float
    pid: float


def sample_all(nodes: Mapping[str, int]) -> dict[str, Sample]:
    """Sample each node, given by its process id, and its children."""
    found = {}
    for name, pid in nodes.items():
        for label, each in [(name, pid), *((f"{name} {role}", c) for role, c in _children(pid))]:
            with suppress(FileNotFoundError, ProcessLookupError):
                found[label] = _sample(each)
    return found


def _children(pid: int) -> Iterator[tuple[str, int]]:
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(FileNotFoundError, ProcessLookupError):
            if int(file.read_text().rpartition(")")[2].split()[1]) == pid:
                words = (file.parent / "cmdline").read_text(errors="replace").split("\0")
                child = int(file.parent.name)
                for role in (ROLES[each] for each in words if each in ROLES):
                    # Handlers run below a template and a keeper. The hooks' process is the oldest.
                    yield min(_children(child), default=(role, child))


def _sample(pid: int) -> Sample:
    stat = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    # Pages of files are left out: the kernel drops and reloads them as it sees fit.
    _, resident, shared, *_ = map(int, Path(f"/proc/{pid}/statm").read_text().split())
    return Sample(
        rss_mib=(resident - shared) * os.sysconf("SC_PAGE_SIZE") / (1 << 20),
        descriptors=len(os.listdir(f"/proc/{pid}/fd")),
        threads=int(stat[17]),
        cpu_s=sum(map(int, stat[11:15])) / os.sysconf("SC_CLK_TCK"),  # with its ended children
        pid=pid,
    )


def compare(samples: Sequence[Sample]) -> tuple[Sample, Sample, list[str]]:
    """Return the medians of the first and last third of the samples, and what has grown.

    Medians ignore the peaks of a backup or a burst of connections.
    """
    third = max(1, len(samples) // 3)
    first, last = (
        Sample(*map(median, zip(*part, strict=True)))
        for part in (samples[:third], samples[-third:])
    )
    limits = {
        "rss_mib": first.rss_mib * (1 + MEMORY_SHARE_MAX) + MEMORY_MIB_SLACK,
        "descriptors": first.descriptors + COUNT_SLACK,
        "threads": first.threads + COUNT_SLACK,
    }
    return first, last, [name for name, limit in limits.items() if getattr(last, name) > limit]
