"""Plugins, Hypothesis profiles and fixtures for all tests."""

from __future__ import annotations

import fcntl
import gc
import os
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

pytest_plugins = [
    "tests.assertions",
    "tests.clocks",
    "tests.harness.forking",
    "tests.harness.node_fixtures",
    "tests.harness.servers.databases",
    "tests.quick",
    "tests.timeouts",
]

# The duration of an example depends on the machine's load, so it must not fail a test.
settings.register_profile("tremula", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("tremula")
settings.register_profile("quick", max_examples=20)  # for ./dev test --quick
settings.register_profile("full", max_examples=1_000)  # for ./dev test --full

# At the default thresholds, tests that build many objects would scan them again and again.
gc.set_threshold(50_000, 10, 10)

# A shell starts background jobs with SIGINT ignored. Children would inherit that, and miss Ctrl-C.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGQUIT, signal.SIG_DFL)  # likewise


def pytest_configure(config: pytest.Config) -> None:
    """Give each test worker its own session in CI, where Ctrl-C need not reach it.

    Linux divides processor time among sessions first (see autogroups in `man 7 sched`). Each node
    has a session, so all workers and their commands together would get as much as one node.
    """
    if os.environ.get("CI") and hasattr(config, "workerinput"):
        os.setsid()


def pytest_collection_finish() -> None:
    """Exempt the collected modules and tests from garbage collection. Every full collection would
    otherwise scan them, and pause the running test."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def tool_caches(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Give Go and npm a cache if the user has no home directory, because they fail without one."""
    if not os.access(os.path.expanduser("~"), os.W_OK):
        for variable in ("XDG_CACHE_HOME", "npm_config_cache"):
            os.environ.setdefault(variable, str(tmp_path_factory.mktemp("cache")))


@pytest.fixture
def only_dev_cluster() -> Iterator[None]:
    """Run one `cluster dev` at a time. It picks the first free ports and binds them a little
    later, so two test workers would pick the same ports."""
    file = Path(tempfile.gettempdir()) / f"tremula-tests-{os.getuid()}.lock"
    with file.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
