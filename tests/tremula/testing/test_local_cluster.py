"""`LocalCluster` gives each test a new node. test_contract.py has more tests with one."""

import sys
import threading
from datetime import date
from pathlib import Path
from shutil import copytree

import pytest

import tremula
from tests.harness.pytest_process import run_pytest
from tests.harness.waiting import until_sync
from tremula.testing import LocalCluster

pytestmark = pytest.mark.slow


@pytest.mark.costly
def test_a_project_with_django_and_xdist(tmp_path: Path) -> None:
    """It uses the fixtures, the marker, and a module called `hooks`."""
    project = copytree(Path(__file__).with_name("project"), tmp_path / "project")
    code, output = run_pytest(project, "suite.py", "-n", "2", "--strict-markers")
    assert code == 0, output
    assert "3 passed" in output


@pytest.mark.costly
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


@pytest.mark.full
def test_a_valid_handler_that_is_not_loaded_fails_the_start() -> None:
    """Its jobs would wait forever."""
    with pytest.raises(RuntimeError, match="too many handlers"):
        LocalCluster(
            hooks=["tests.conformance.typed_jobs"], config="[limits.hooks]\nhandlers_max = 1"
        )


@tremula.job("dates")
def year(job: tremula.JobContext) -> int:
    return date.today().year


@tremula.job("dates")
def month(job: tremula.JobContext) -> int:
    return date.today().month


def test_a_queue_has_one_worker(
    local_cluster: LocalCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """A worker that lacks a job's function would postpone it, with a warning."""
    local_cluster.start_worker(year)
    local_cluster.start_worker(year)
    local_cluster.client.submit(year).wait(timeout="60s")
    local_cluster.start_worker(month)
    for function in (year, month, month, year, year):
        local_cluster.client.submit(function).wait(timeout="60s")
    assert "year" not in caplog.text
    assert "month" not in caplog.text


def test_a_worker_runs_while_time_is_frozen(local_cluster: LocalCluster) -> None:
    """Its jobs see the frozen time, but its leases do not."""
    freezegun = pytest.importorskip("freezegun")
    local_cluster.start_worker(year)
    assert local_cluster.client.submit(year).wait(timeout="60s") > 2020
    with freezegun.freeze_time("2020-01-01"):
        assert local_cluster.client.submit(year).wait(timeout="60s") == 2020
    assert local_cluster.client.submit(year).wait(timeout="60s") > 2020


def test_workers_stop_before_other_fixtures_end(
    local_cluster: LocalCluster, request: pytest.FixtureRequest
) -> None:
    """Leftover jobs would otherwise call the real services once `monkeypatch` has restored them."""
    before = set(threading.enumerate())
    local_cluster.start_worker(year)
    (worker,) = [each for each in {*threading.enumerate()} - before if "(_work)" in each.name]

    def check() -> None:
        assert not worker.is_alive()

    request.addfinalizer(check)


@pytest.mark.costly
def test_a_separate_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It cannot import the application, so a worker runs the modules, and their schedules."""
    (tmp_path / "ticks.py").write_text(
        "from tremula import hook, job, publish, put\n"
        "@hook('ticked')\ndef note(context): return [put('seen', 'yes')]\n"
        "@job('ticks', schedule='1s')\ndef tick(job): return [publish('ticked', '')]\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("TREMULA_CLUSTER_PROGRAM", str(Path(sys.executable).with_name("cluster")))
    with LocalCluster(hooks=["ticks"]) as cluster:
        until_sync(lambda: cluster.client.get("seen"))
