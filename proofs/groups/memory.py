"""Monitor the memory usage of processes through Linux's /proc."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Protocol

import trio

from tests.harness.processes import RealCluster

SAMPLE_S: Final = 0.25
KIB: Final = 1024
MIB: Final = 1024 * KIB
# The kernel tracks this peak, so spikes between two samples are included.
PEAK: Final = "VmHWM:"
NOW: Final = "VmRSS:"
FILE: Final = "memory.tsv"


class MonitoredProcess(Protocol):
    """A monitored process other than a node."""

    @property
    def name(self) -> str: ...

    @property
    def pid(self) -> int: ...

    @property
    def running(self) -> bool: ...


class MemoryMonitor:
    """Tracks the peak resident memory of each node and program across restarts, in bytes.

    Each sample is also written to a file in `folder`: seconds, name and current MiB.
    """

    def __init__(self, folder: Path) -> None:
        self.peaks: dict[str, int] = {}
        self.samples = 0
        self._file = folder / FILE

    async def watch(
        self, cluster: RealCluster, programs: Callable[[], Sequence[MonitoredProcess]]
    ) -> None:
        """Sample until cancelled."""
        began = trio.current_time()
        with self._file.open("w") as file:
            while True:
                running = [
                    *(
                        (f"node {each.label}", each.pid)
                        for each in cluster.nodes.values()
                        if each.running
                    ),
                    *((each.name, each.pid) for each in programs() if each.running),
                ]
                for name, pid in running:
                    now = self._sample(name, pid)
                    file.write(f"{trio.current_time() - began:.2f}\t{name}\t{now / MIB:.1f}\n")
                self.samples += len(running)
                await trio.sleep(SAMPLE_S)

    def peaks_with_prefix(self, prefix: str) -> dict[str, int]:
        """Return the peaks of the processes whose name starts with `prefix`."""
        return {name: peak for name, peak in self.peaks.items() if name.startswith(prefix)}

    def _sample(self, name: str, pid: int) -> int:
        try:
            text = Path(f"/proc/{pid}/status").read_text()
        except OSError:
            return 0  # the process has just exited
        found = dict(line.split(maxsplit=1) for line in text.splitlines() if line[:2] == "Vm")
        if PEAK not in found:
            return 0
        self.peaks[name] = max(int(found[PEAK].split()[0]) * KIB, self.peaks.get(name, 0))
        return int(found[NOW].split()[0]) * KIB
