"""A real node for each module of workflow tests."""

from collections.abc import Iterator

import pytest

from tests.harness.cli_node import running_node


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with running_node(tmp_path_factory.mktemp("workflows")) as address:
        yield address
