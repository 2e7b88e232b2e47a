"""What holds for all tests, whichever process runs them."""

from __future__ import annotations

import fcntl
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

pytest_plugins = ["tests.clocks", "tests.timeouts"]

# How long an example takes says how busy the machine is, and nothing about the code.
settings.register_profile("tremula", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("tremula")
settings.register_profile("quick", max_examples=20)  # for ./dev test --quick


@pytest.fixture
def only_dev_cluster() -> Iterator[None]:
    """`cluster dev` chooses the first ports that are free, and its nodes listen on them a little
    later: one that another process of tests starts meanwhile would choose the same."""
    file = Path(tempfile.gettempdir()) / f"tremula-tests-{os.getuid()}.lock"
    with file.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
