"""The proof's publisher and consumer processes, tracked across restarts."""

import json
import os
import signal
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import trio

from tests.harness.cleanup import kill_at_exit
from tests.harness.paths import ROOT
from tests.harness.processes import CLIENT, RealCluster
from tests.harness.waiting import TIMEOUT_S


@dataclass(slots=True)
class Program:
    """A restartable program. Signals only ever go to its current process."""

    name: str
    module: str
    settings: dict[str, Any]
    folder: Path
    process: trio.Process | None = None
    pids: list[int] = field(default_factory=list)  # all of its pids so far

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def pid(self) -> int:
        return self.pids[-1]

    @property
    def output(self) -> Path:
        return self.folder / f"{self.name}.out"

    async def start(self) -> None:
        assert not self.running, f"{self.name} runs already"
        with self.output.open("ab") as output:
            self.process = await trio.lowlevel.open_process(
                [sys.executable, "-m", self.module, json.dumps(self.settings)],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env={**os.environ, "PYTHONPATH": str(ROOT)},
                start_new_session=True,
            )
        kill_at_exit(self.process.pid)
        self.pids.append(self.process.pid)

    def send_signal(self, number: signal.Signals) -> None:
        if self.running:
            assert self.process is not None
            self.process.send_signal(number)

    async def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self.send_signal(signal.SIGKILL)
        await self.wait_for_exit()

    async def wait_for_exit(self, timeout_s: float = TIMEOUT_S) -> int:
        """Wait for the process to exit, and return its exit code."""
        assert self.process is not None, f"{self.name} was never started"
        with trio.move_on_after(timeout_s):
            return await self.process.wait()
        raise AssertionError(
            f"{self.name} did not end within {timeout_s:.0f} s: {self.read_output()}"
        )

    def read_output(self) -> str:
        """Return everything that the program has printed."""
        return self.output.read_text(errors="replace") if self.output.exists() else ""


def connection_settings(cluster: RealCluster, first: int = 0) -> dict[str, Any]:
    """Return the settings for `reach`: the endpoints, starting at `first`, and the TLS files."""
    labels = list(cluster.initial_members)
    labels = labels[first % len(labels) :] + labels[: first % len(labels)]
    at = cluster.certificates
    names = ("ca.crt", f"{CLIENT}.crt", f"{CLIENT}.key")
    return {
        "endpoints": [list(cluster.endpoint(label)) for label in labels],
        "tls": None if at is None else [str(at / name) for name in names],
    }
