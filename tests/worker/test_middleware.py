"""Middleware that only yields does not change an attempt's outcome."""

from pathlib import Path

import pytest

from tests.worker.processes import SUPERVISED, WorkerProcess
from tremula import Client

APP = """
from dataclasses import dataclass
from tremula import job, job_middleware

@dataclass(frozen=True)
class Busy(Exception):
    code: int

@job_middleware
def wrap(job):
    yield

@job("frozen", retry_on=[Busy], backoff="1ms")
def run(job):
    if job.attempt == 1:
        raise Busy(503)
    return job.attempt
"""


@pytest.mark.slow
def test_a_frozen_exception_is_retried(address: str, client: Client, tmp_path: Path) -> None:
    """`contextlib.contextmanager` would replace it with FrozenInstanceError."""
    (tmp_path / "app.py").write_text(APP)
    with WorkerProcess(address, tmp_path, *SUPERVISED, "app"):
        assert client.submit("frozen", "run").wait(timeout="90s") == 2
