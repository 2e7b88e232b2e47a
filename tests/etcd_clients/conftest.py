"""The store that the clients run against. With TREMULA_TEST_STORE=etcd it is a real etcd, which
shows whether a failure is Tremula's."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.harness.etcd.programs import require
from tests.harness.etcd.stores import Store, open_etcd, open_tremula
from tests.harness.processes import RealCluster


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test before any node starts if one of its module's `PROGRAMS` is missing."""
    for package in getattr(getattr(item, "module", None), "PROGRAMS", ()):
        require(package)


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[Store]:
    folder = tmp_path / "store"
    is_reference = os.environ.get("TREMULA_TEST_STORE") == "etcd"
    async with open_etcd(folder) if is_reference else open_tremula(RealCluster(folder)) as opened:
        yield opened
