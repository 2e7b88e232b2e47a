"""Manage the submitter and worker processes of one job queue, which run in its own Python."""

import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from struct import Struct
from types import TracebackType
from typing import Any, Self

from benchmarks.peers.queues.servers import QueueServer
from benchmarks.peers.queues.systems import System
from tests.harness.cleanup import kill_at_exit

PROGRAMS = Path(__file__).with_name("programs")
START = Struct("d")
TIMEOUT_S = 600.0  # a Celery chord of 10,000 tasks takes minutes
POLL_S = 0.002
LOG_LINES = 20


class QueueFailed(Exception):
    """A system failed to run its jobs. The message has the details."""


class StartTimes:
    """The start times of jobs. Each job appends its own to an in-memory file."""

    def __enter__(self) -> Self:
        with tempfile.TemporaryFile(dir="/dev/shm") as scratch:
            self._file = os.dup(scratch.fileno())
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        os.close(self._file)

    @property
    def path(self) -> str:
        return f"/proc/{os.getpid()}/fd/{self._file}"

    def __len__(self) -> int:
        return os.fstat(self._file).st_size // START.size

    @property
    def first(self) -> float:
        return float(START.unpack(os.pread(self._file, START.size, 0))[0])


class Programs:
    """The submitter and worker processes of one system. See programs/."""

    def __init__(self, system: System, server: QueueServer, python: str, log: Path) -> None:
        self._command = [python, str(PROGRAMS), system.name]
        self._system = system
        self._server = server
        self._log = log
        self._starts = StartTimes()
        self._submitted = 0
        self._submitters: list[subprocess.Popen[str]] = []
        self._workers: list[subprocess.Popen[str]] = []

    def __enter__(self) -> Self:
        self._starts.__enter__()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        for process in (*self._submitters, *self._workers):
            process.kill()
        for process in (*self._submitters, *self._workers):
            process.communicate()
        self._starts.__exit__(kind, error, traceback)

    def start_submitters(self, count: int) -> None:
        """Start the submitters one at a time. The first initializes the server if necessary."""
        for _ in range(count):
            self._submitters.append(self._start("submit"))
            self._read_response(self._submitters[-1])

    def start_workers(self, count: int) -> float:
        """Start the workers, and return the first job's start time. Jobs must be waiting."""
        options = self._system.worker_options
        self._workers = [self._start("work", *options) for _ in range(count)]
        self._wait_for(1)
        return self._starts.first

    @contextmanager
    def paused_workers(self) -> Iterator[None]:
        """Suspend the worker processes for the duration of the block."""
        for worker in self._workers:
            worker.send_signal(signal.SIGSTOP)
        yield
        for worker in self._workers:
            worker.send_signal(signal.SIGCONT)

    def submit(self, each: int) -> None:
        """Have every submitter submit `each` jobs, and wait until all are acknowledged."""
        for one in self._submitters:
            self._send_command(one, f"submit {each}")
        for one in self._submitters:
            self._read_response(one)
        self._submitted += each * len(self._submitters)

    def single_job_latencies(self, count: int) -> list[float]:
        """Submit jobs one at a time, and return the seconds from each submission to its start."""
        self._send_command(self._submitters[0], f"singles {count}")
        found = self._read_response(self._submitters[0])
        self._submitted += count
        return list(found)

    def finish(self) -> float:
        """Wait until all jobs have started and the server reports them done. Return the time."""
        self._wait_for(self._submitted)
        while True:
            self._send_command(self._submitters[0], "unfinished")
            if not self._read_response(self._submitters[0]):
                break
            time.sleep(POLL_S)
        finished = time.monotonic()
        if len(self._starts) != self._submitted:
            raise QueueFailed(self._progress())
        return finished

    def _wait_for(self, jobs: int) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while len(self._starts) < jobs:
            if time.monotonic() > deadline or any(one.poll() is not None for one in self._workers):
                raise QueueFailed(f"{self._progress()}\n{self._tail()}")
            time.sleep(POLL_S)

    def _progress(self) -> str:
        return f"{self._system.title} started {len(self._starts)} of {self._submitted} jobs"

    def _tail(self) -> str:
        return "\n".join(self._log.read_text(errors="replace").splitlines()[-LOG_LINES:])

    def _start(self, part: str, *options: str) -> subprocess.Popen[str]:
        with self._log.open("ab") as log:
            process = subprocess.Popen(
                [*self._command, part, self._server.address, *options],
                stdin=subprocess.PIPE,
                stdout=log if part == "work" else subprocess.PIPE,
                stderr=log,
                text=True,
                env={**os.environ, "BENCH_STARTS": self._starts.path},
                start_new_session=True,
            )
        kill_at_exit(process.pid)
        return process

    def _send_command(self, submitter: subprocess.Popen[str], command: str) -> None:
        assert submitter.stdin
        submitter.stdin.write(f"{command}\n")
        submitter.stdin.flush()

    def _read_response(self, submitter: subprocess.Popen[str]) -> Any:
        assert submitter.stdout
        if line := submitter.stdout.readline():
            return json.loads(line)
        raise QueueFailed(f"a program of {self._system.title} has ended\n{self._tail()}")
