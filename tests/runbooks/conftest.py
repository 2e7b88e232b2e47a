"""The `site` fixture."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.runbooks.site import MACHINES, Site


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """Provide empty machines. A node that logs a traceback fails the test."""
    site = Site(tmp_path)
    yield site
    site.stop(MACHINES, signal.SIGKILL)
    for name in MACHINES:
        print(*(f"{name}| {line}" for line in site.log(name).splitlines()[-20:]), sep="\n")
    assert [name for name in MACHINES if "Traceback" in site.log(name)] == []
