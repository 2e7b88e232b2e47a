"""The cases of test_conformance.py, in the fake cluster and in the simulator."""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from simulation.testing import Cluster, SimulatedCluster
from tests.conformance import functions, writers
from tests.conformance.cases import CASES, Case
from tremula import JobFailed, Transcript, hook_middleware, job_middleware
from tremula.runtime.calls.middleware import HOOK_MIDDLEWARE, JOB_MIDDLEWARE
from tremula.testing import FakeCluster


@pytest.fixture(autouse=True)
def middleware() -> Iterator[None]:
    with patch.dict(JOB_MIDDLEWARE), patch.dict(HOOK_MIDDLEWARE):
        job_middleware(hook_middleware(functions.middleware))
        yield


@pytest.mark.parametrize("case", [each for each in CASES if "fake" not in each.not_in], ids=str)
def test_a_case_in_the_fake_cluster(fake_cluster: FakeCluster, case: Case, tmp_path: Path) -> None:
    """The job is submitted before its function is known."""
    trace = tmp_path / "trace"
    fake_cluster.client.request(*case.start(trace))
    if case.is_hook:
        hook = getattr(functions, case.name)
        while fake_cluster.run_hooks(hook, scheduled=True, raise_errors=False):
            pass
        case.check(trace, fake_cluster.dead_letters(case.name))
        return
    jobs = (functions.send_any, functions.send_sms, functions.post, functions.frozen_error)
    while fake_cluster.run_jobs(*jobs, scheduled=True, raise_errors=False):
        pass
    case.check(trace, [job for job in fake_cluster.jobs() if job.state != "completed"])


@pytest.mark.slow
def test_the_cases_in_the_simulator(tmp_path: Path) -> None:
    """They share one cluster."""
    trace = tmp_path / "trace"

    async def run(cluster: Cluster, case: Case) -> object:
        async with cluster.client() as client:
            result = await client.request(*case.start(trace))
            if case.is_hook:
                await cluster.settle()
                return cluster.dead_letters(case.name)
            try:
                return await client.job("typed", result[0]).wait()
            except JobFailed as error:
                return error

    async def scenario(cluster: Cluster) -> None:
        for case in CASES:
            if "simulator" not in case.not_in:
                case.check(trace, await run(cluster, case))

    SimulatedCluster(0).run(scenario, nodes=1, hooks=[functions])


@pytest.mark.parametrize("name", writers.JOBS)
def test_output_in_the_fake_cluster(fake_cluster: FakeCluster, name: str) -> None:
    """A failed attempt leaves none."""
    function = getattr(writers, name)
    fake_cluster.client.submit(function)
    outputs = []
    while ended := fake_cluster.run_jobs(function, scheduled=True, raise_errors=False):
        outputs += [each.output for each in ended]
    assert outputs == [(), ("job of attempt 2", {"step": "job"}, " ends\n")]


@pytest.mark.slow
def test_output_in_the_simulator() -> None:
    """Sync code has no client there, so its output arrives with the flush."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            for name in writers.JOBS + writers.WORKFLOWS:
                transcript = Transcript()
                async for update in (await client.submit("typed", name)).follow():
                    transcript.add(update)
                writers.check_transcript(name, transcript)

    SimulatedCluster(0).run(scenario, nodes=1, hooks=[writers])
