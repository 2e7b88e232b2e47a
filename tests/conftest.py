"""Plugins, Hypothesis profiles and fixtures for all tests."""

from __future__ import annotations

import ctypes
import fcntl
import gc
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

pytest_plugins = ["tests.clocks", "tests.quick", "tests.timeouts"]
_LIBC = ctypes.CDLL(None)

# The duration of an example depends on the machine's load, so it must not fail a test.
settings.register_profile("tremula", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("tremula")
settings.register_profile("quick", max_examples=20)  # for ./dev test --quick
settings.register_profile("full", max_examples=1_000)  # for ./dev test --full


def pytest_collection_finish() -> None:
    """Exempt the collected modules and tests from garbage collection. Every full collection would
    otherwise scan them, and pause the running test."""
    gc.collect()
    gc.freeze()


def pytest_runtest_teardown() -> None:
    """Undo PR_SET_CHILD_SUBREAPER, which a node that a test ran in this process has set. The
    orphans of later tests would otherwise stay zombies, and look alive."""
    _LIBC.prctl(36, 0, 0, 0, 0)


@pytest.fixture
def only_dev_cluster() -> Iterator[None]:
    """Run one `cluster dev` at a time. It picks the first free ports and binds them a little
    later, so two test workers would pick the same ports."""
    file = Path(tempfile.gettempdir()) / f"tremula-tests-{os.getuid()}.lock"
    with file.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
