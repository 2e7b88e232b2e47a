"""Code on the wrong event loop fails once, with an error that names `loop`."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
import trio

from simulation.testing import Cluster, SimulatedCluster
from tests.harness.waiting import TIMEOUT_S, until_sync
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess
from tests.tremula.runtime.tasks import wrong_loop_hooks as app
from tremula import Client, Closed, JobFailed, Run, Vetoed, open_client, open_trio_client, workflow
from tremula.runtime.project import Loop
from tremula.runtime.tasks.callables import resolve
from tremula.runtime.tasks.wrong_loop import WrongLoop
from tremula.testing import FakeCluster, LocalCluster

LONG = f"{TIMEOUT_S:.0f}s"
JOBS = {
    app.opens_nursery: ("trio", "opens_nursery"),
    app.waits_for_queue: ("asyncio", "waits_for_queue"),
    app.in_step: ("trio", "nap"),
    app.in_body: ("trio", "nap"),
}
"""The loop that each needs, and the line of its only attempt."""
LINES = [line for _, line in JOBS.values()]


@pytest.fixture
def attempts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], list[str]]:
    monkeypatch.setenv("ATTEMPTS", str(tmp_path / "attempts"))
    return lambda: (tmp_path / "attempts").read_text().split()


async def in_task_group() -> None:
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(in_thread())


async def in_nursery() -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(asyncio.sleep, 1)


async def in_thread() -> None:
    await trio.to_thread.run_sync(int)


@pytest.mark.parametrize(
    ("function", "needed"),
    [
        (in_task_group, "trio"),
        (in_thread, "trio"),
        (trio.sleep_forever, "trio"),
        (lambda: open_trio_client().__aenter__(), "trio"),
        (in_nursery, "asyncio"),
        (lambda: asyncio.sleep(0), "asyncio"),  # sleep: fails at once
    ],
)
def test_the_error_names_the_declarations(function: Callable[[], Awaitable], needed: str) -> None:
    """It does so for either loop, and inside an exception group."""
    run = asyncio.run if needed == "trio" else lambda attempt: trio.run(lambda: attempt)
    with pytest.raises(WrongLoop, match=rf'loop="{needed}".*\[hooks\].*TREMULA_LOOP'):
        run(resolve(function()))


@pytest.mark.parametrize(
    "text", ["no running event loop", "502: must be called from async context"]
)
def test_an_error_that_the_other_loop_would_not_cure_is_ordinary(text: str) -> None:
    """It comes from a thread of the right loop, or quotes another program."""

    async def fail() -> None:
        raise RuntimeError(text)

    with pytest.raises(RuntimeError) as raised:
        asyncio.run(resolve(fail()))
    assert type(raised.value) is RuntimeError


def check_jobs(client: Client) -> None:
    for function, (needed, _) in JOBS.items():
        with pytest.raises(JobFailed, match=f'add loop="{needed}"'):
            client.submit("q", function.__name__).wait(timeout=LONG)


def check_hook(client: Client) -> None:
    client.publish("asked", b"")
    (letter,) = until_sync(lambda: client.group("hook.on_asked").dead_letters())
    assert 'add loop="trio"' in str(letter)


@pytest.mark.slow
def test_on_a_node(attempts: Callable[[], list[str]]) -> None:
    """Nothing is retried, and no run cleans up."""
    config = '[[hooks.veto]]\nname = "r"\nkeys = "closed/"\nhandler_id = "rule"\ntimeout = "2s"'
    with LocalCluster(hooks=[app], config=config) as cluster:
        check_jobs(cluster.client)
        check_hook(cluster.client)
        with pytest.raises(Vetoed, match='add loop="trio"'):
            cluster.client.put("closed/1", "")
    assert attempts() == [*LINES, "nap", "nap"]


@pytest.mark.slow
@pytest.mark.parametrize("is_supervised", [True, False])
def test_in_a_worker(
    attempts: Callable[[], list[str]], tmp_path: Path, is_supervised: bool
) -> None:
    """`tremula-worker`, `client.work` and `client.hook_worker` behave as a node does."""
    with LocalCluster() as cluster, ExitStack() as stack:
        if is_supervised:
            worker = WorkerProcess(cluster.endpoint, tmp_path, *SUPERVISED, app.__name__)
            stack.enter_context(worker).wait_for(HOOKS_READY)
        else:
            cluster.start_worker(*JOBS, app.on_asked)
        check_jobs(cluster.client)
        check_hook(cluster.client)
    assert attempts() == [*LINES, "nap"]


@pytest.mark.slow
def test_a_replay_on_the_wrong_loop_waits_for_a_fix(attempts: Callable[[], list[str]]) -> None:
    """A deploy has lost the declaration. The run neither cleans up nor dies, and says why."""

    async def order(run: Run) -> str:
        try:
            await trio.lowlevel.checkpoint()
            await run.step("charge", app.note, "charge")
            await run.wait_for_signal("ship")
        except Exception:
            await run.step("refund", app.note, "refund")
        return "shipped"

    @contextmanager
    def working(loop: Loop) -> Iterator[None]:
        function = workflow("q", loop=loop, max_attempts=1)(order)
        with open_client(cluster.endpoint) as client:
            worker = threading.Thread(target=work, args=[client, function])
            worker.start()
            yield
        worker.join(TIMEOUT_S)

    def work(client: Client, function: Callable[..., object]) -> None:
        with suppress(Closed):
            client.work("q", [function])

    with LocalCluster() as cluster:
        with working("trio"):
            handle = cluster.client.start_workflow("q/order")
            until_sync(lambda: handle.timeline()["is_waiting"])
        with working("asyncio"):
            handle.signal("ship")
            until_sync(lambda: 'add loop="trio"' in str(handle.timeline()["entries"][0]))
        with working("trio"):
            assert handle.wait(timeout=LONG) == "shipped"
    assert attempts() == ["charge"]


def test_in_the_fake_cluster(attempts: Callable[[], list[str]], fake_cluster: FakeCluster) -> None:
    """It has a node's default loop, but runs no workflows."""
    for function, needed in (app.opens_nursery, "trio"), (app.waits_for_queue, "asyncio"):
        fake_cluster.client.submit("q", function.__name__)
        (ended,) = fake_cluster.run_jobs(function, raise_errors=False)
        assert ended.state == "dead"
        assert f'add loop="{needed}"' in ended.failures[-1].error
    fake_cluster.client.publish("asked", b"")
    with pytest.raises(WrongLoop, match='add loop="trio"'):
        fake_cluster.run_hooks(app.on_asked)
    assert attempts() == ["opens_nursery", "waits_for_queue", "nap"]


@pytest.mark.slow
def test_in_the_simulator(attempts: Callable[[], list[str]]) -> None:
    """It has a node's default loop, although the scenario uses trio."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            for function, (needed, _) in JOBS.items():
                submitted = await client.submit("q", function.__name__)
                with pytest.raises(JobFailed, match=f'add loop="{needed}"'):
                    await submitted.wait(timeout=LONG)

    SimulatedCluster(seed=1).run(scenario, hooks=[app], loop="trio")
    assert attempts() == LINES


@pytest.mark.slow
def test_a_start_up_callback(tmp_path: Path) -> None:
    """A worker exits with the advice."""
    source = "import trio, tremula\n@tremula.on_startup\nasync def f(): await trio.sleep(1)\n"
    (tmp_path / "early.py").write_text(source + "@tremula.job('q')\ndef g(job): ...")
    command = (*SUPERVISED, "early")
    with LocalCluster() as cluster, WorkerProcess(cluster.endpoint, tmp_path, *command) as worker:
        assert worker.process.wait(TIMEOUT_S) == 1
    assert 'add loop="trio"' in worker.log
