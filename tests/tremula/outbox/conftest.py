"""A node that the outbox tests share, and an empty outbox in each kind of database."""

from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from tests.harness.outbox import Node, running_cluster
from tremula import Client, outbox


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with running_cluster(tmp_path_factory.mktemp("outbox"), ["a"]) as cluster:
        yield Node(cluster)


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with node.client() as client:
        yield client


@pytest.fixture
def topic() -> str:
    """A name that no other test uses."""
    return f"t{uuid4().hex}"


@pytest.fixture
def sqlite_url(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/app.db"


@pytest.fixture(params=["sqlite", "postgres", pytest.param("mysql", marks=pytest.mark.full)])
def url(request: pytest.FixtureRequest) -> str:
    url = request.getfixturevalue(f"{request.param}_url")
    outbox.Table(url).create()
    return url
