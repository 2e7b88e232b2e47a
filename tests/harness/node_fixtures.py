"""A pytest plugin with a real node for each test, which costs about 50 ms of CPU time."""

from collections.abc import Iterator

import pytest

from tests.harness.cli_node import running_node


@pytest.fixture
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Run a node with the default settings, and yield its client address as `HOST:PORT`."""
    with running_node(tmp_path_factory.mktemp("node")) as address:
        yield address


@pytest.fixture
def host_and_port(endpoint: str) -> tuple[str, int]:
    """Return the address of the same node as a pair."""
    host, _, port = endpoint.rpartition(":")
    return host, int(port)
