"""The proof's import, and the faults injected into the nodes while it runs."""

import json
import signal
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import trio

from tests.harness.cleanup import kill_at_exit
from tests.harness.processes import RealCluster
from tests.harness.waiting import POLL_S_MAX, until
from tremula.client import TrioClient
from tremula.errors import TremulaError

FIRST_KILL: Final = 0.25
SECOND_KILL: Final = 0.6
STATUS_MS: Final = 500


@dataclass(slots=True)
class Progress:
    """The import's progress: the newest revision reported by any node, out of `records`."""

    records: int
    revision: int = 0

    def __call__(self) -> float:
        return min(1.0, self.revision / self.records)

    async def poll(self, client: TrioClient) -> None:
        """Poll until cancelled. While a node is down the value may be stale, but not wrong."""
        while True:
            try:
                status = await client.status(timeout=f"{STATUS_MS}ms")
                self.revision = max(self.revision, status["revision"])
            except TremulaError:
                pass
            await trio.sleep(POLL_S_MAX)

    async def wait_for(self, fraction: float, timeout_s: float) -> None:
        async def check() -> bool:
            return self() >= fraction

        await until(check, f"{fraction:.0%} of the records are in the log", timeout_s=timeout_s)


class Import:
    """Runs `cluster kv import` as a subprocess."""

    def __init__(self, cluster: RealCluster, file: Path, records: int) -> None:
        # A short proof writes small batches serially, so that it lasts until the nodes are killed.
        small = records < 20_000
        batch, in_flight = (max(1, records // 500), 1) if small else (100, 8)
        self._command = [
            *(sys.executable, "-m", "cluster.cli", "kv", "import", str(file), "--json"),
            *("--batch", str(batch), "--in-flight", str(in_flight)),
        ]
        self._environment = cluster.cli_environment()
        self._output = file.with_suffix(".import.log")
        self._process: trio.Process | None = None
        self.seconds = 0.0

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    async def run(self, timeout_s: float) -> None:
        """Run the import to completion. Raises AssertionError with its output if it fails."""
        began = trio.current_time()
        with self._output.open("wb") as output:
            self._process = await trio.lowlevel.open_process(
                self._command,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        kill_at_exit(self._process.pid)
        try:
            with trio.move_on_after(timeout_s):
                await self._process.wait()
        finally:
            self.send_signal(signal.SIGKILL)
        self.seconds = trio.current_time() - began
        code = self._process.returncode
        assert code == 0, f"the import ended with {code}: {self._output.read_text()}"

    def send_signal(self, number: signal.Signals) -> None:
        if self.running:
            assert self._process is not None
            self._process.send_signal(number)

    def result(self) -> dict[str, Any]:
        """Return the JSON summary that the import printed."""
        return dict(json.loads(self._output.read_text().splitlines()[-1]))


@dataclass(slots=True)
class Faults:
    """Kills and restarts the leader, and then another node."""

    cluster: RealCluster
    importing: Import
    progress: Progress
    timeout_s: float
    killed: list[str] = field(default_factory=list)
    importing_at_kills: list[bool] = field(default_factory=list)

    async def run(self) -> None:
        await self.progress.wait_for(FIRST_KILL, self.timeout_s)
        leader = await self.cluster.leader()
        await self._kill_and_start(leader)
        await self._hold_until_ready(leader)
        await self.progress.wait_for(SECOND_KILL, self.timeout_s)
        new_leader = await self.cluster.leader()
        other = next(name for name in self.cluster.nodes if name not in (leader, new_leader))
        await self._kill_and_start(other)
        self.importing.send_signal(signal.SIGCONT)
        await self.cluster.ready(other)

    async def _kill_and_start(self, name: str) -> None:
        self.importing_at_kills.append(self.importing.running)
        self.killed.append(name)
        await self.cluster.kill(name)
        await self.cluster.nodes[name].start()

    async def _hold_until_ready(self, name: str) -> None:
        """Wait for a node, pausing a short import that would finish before the second kill."""

        async def check() -> bool:
            status = await self.cluster.status(name)
            if self.progress() >= SECOND_KILL:
                self.importing.send_signal(signal.SIGSTOP)
            return status is not None and status["problem"] is None

        await until(check, f"{name} is back")
