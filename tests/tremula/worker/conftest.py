"""One node for each test file."""

from collections.abc import Iterator

import pytest

from tests.harness.cli_node import running_node
from tremula import Client, open_client


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with running_node(tmp_path_factory.mktemp("node")) as found:
        yield found


@pytest.fixture(scope="module")
def client(address: str) -> Iterator[Client]:
    with open_client(address) as opened:
        yield opened
