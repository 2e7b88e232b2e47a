"""Start each system's server and its programs from programs/."""

import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from benchmarks.peers.peer_cluster import HOST
from benchmarks.peers.queues.servers import QueueServer, ServerNotInstalled
from tests.harness.cleanup import kill_at_exit

PROGRAMS = Path(__file__).with_name("programs")


class TemporalServer(QueueServer):
    """Temporal's development server, on an SQLite file that is synced at every commit."""

    name = "Temporal CLI"

    def __init__(self, folder: Path) -> None:
        if (binary := shutil.which("temporal")) is None:
            raise ServerNotInstalled("temporal", "temporalio-cli")
        super().__init__(binary, folder)

    @property
    def address(self) -> str:
        return f"{HOST}:{self.client_ports[0]}"

    def arguments(self, member: int) -> list[str]:
        return [
            "server", "start-dev", "--headless", "--ip", HOST, "--port", str(self.client_ports[0]),
            "--db-filename", str(self._folder / "temporal.db"),
            "--sqlite-pragma", "journal_mode=WAL", "--sqlite-pragma", "synchronous=FULL",
            # By default, each task waits up to 50 ms for a rate limit.
            "--dynamic-config-value", "history.transferProcessorMaxPollRPS=10000",
            "--dynamic-config-value", "system.enableActivityEagerExecution=true",
        ]  # fmt: skip

    def leader_now(self) -> int | None:
        health = [self._binary, "operator", "cluster", "health", "--address", self.address]
        return None if subprocess.run(health, capture_output=True, check=False).returncode else 0


class Programs:
    """Processes of one program. All of them work, and any of them can start runs."""

    def __init__(self) -> None:
        self.processes: list[subprocess.Popen[str]] = []

    def call(self, *command: object, on_all: bool = False) -> list[Any]:
        """Execute a command in the first process or in all, and return the results."""
        chosen = self.processes if on_all else self.processes[:1]
        for process in chosen:
            print(json.dumps(command), file=process.stdin, flush=True)
        return [_read(process) for process in chosen]

    def rate(self, concurrency: int, seconds: float) -> float:
        """Return the runs of five steps per second."""
        each = concurrency // len(self.processes)
        return float(sum(self.call("rate", each, 5, seconds, on_all=True)))

    def step_ms(self, steps: int, seconds: float) -> float:
        """Return the time per step of one run at a time, including its start and its end."""
        return float(1000 / steps / self.call("alone", steps, seconds)[0])

    def fan_out_s(self, children: int) -> float:
        """Return the time from the start of a fan-out to the result of its join."""
        began = time.monotonic()
        assert self.call("fan_out", children) == [children]
        return time.monotonic() - began


@contextmanager
def open_programs(
    python: str,
    name: str,
    count: int,
    arguments: Sequence[str] = (),
    environment: Mapping[str, str] | None = None,
) -> Iterator[Programs]:
    """Start processes one at a time, because the first may create the server's tables."""
    programs = Programs()
    with ExitStack() as stack:
        for _ in range(count):
            process = subprocess.Popen(
                [python, str(PROGRAMS / f"{name}_program.py"), *arguments], env=environment,
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True,
            )  # fmt: skip
            kill_at_exit(process.pid)
            programs.processes.append(stack.enter_context(process))
            stack.callback(os.killpg, process.pid, signal.SIGKILL)
            _read(process)
        yield programs


def _read(process: subprocess.Popen[str]) -> Any:
    assert process.stdout is not None
    line = process.stdout.readline()
    assert line, f"{process.args!r} has exited"
    return json.loads(line)
