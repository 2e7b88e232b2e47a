"""Plugins and fixtures for all tests."""

import fcntl
import os
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tremula.runtime.api.decorators import CALLBACKS

pytest_plugins = [
    "tests.assertions",
    "tests.clocks",
    "tests.costs",
    "tests.harness.forking",
    "tests.harness.node_fixtures",
    "tests.harness.servers.databases",
    "tests.memory",
    "tests.properties",
    "tests.quick",
    "tests.shuffle",
    "tests.slices",
    "tests.timeouts",
]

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
    """Forget the callbacks of test modules that are also hook modules of the simulator.

    It runs copies of them. The originals would start with the `client.work` of any other test.
    """
    CALLBACKS.clear()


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
