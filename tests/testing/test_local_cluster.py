"""`LocalCluster` gives each test a new node. test_contract.py has more tests with one."""

from pathlib import Path
from shutil import copytree

import pytest

import tremula
from tests.simulation.test_plugin import run_pytest
from tremula.testing import LocalCluster

pytestmark = pytest.mark.slow


def test_a_project_with_django_and_xdist(tmp_path: Path) -> None:
    """It uses the fixtures, the marker, and a module called `hooks`."""
    project = copytree(Path(__file__).with_name("project"), tmp_path / "project")
    code, output = run_pytest(project, "suite.py", "-n", "2", "--strict-markers")
    assert code == 0, output
    assert "3 passed" in output


def test_a_client_does_not_take_its_session_to_the_next_cluster() -> None:
    """There the number belongs to another client, whose results it would get without a write."""
    with LocalCluster():
        client = tremula.open_client()
        client.put("first", "1")
    with LocalCluster() as cluster, client:
        cluster.client.put("first", "1", expected_revision=0)
        cluster.client.put("other", "1")
        client.put("second", "2")
        assert client.get("second") is not None


@pytest.mark.full
@pytest.mark.parametrize("arguments", [{"config": "[no_such]"}, {"hooks": ["no_such"]}])
def test_a_failed_start_says_why(arguments: dict[str, object]) -> None:
    """It does not wait for the timeout."""
    with pytest.raises(RuntimeError, match="no_such"):
        LocalCluster(**arguments)
