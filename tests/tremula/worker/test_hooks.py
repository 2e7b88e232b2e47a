"""Hooks in a supervised worker: deploys, failover, refusals and health."""

import fcntl
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
import trio

from tests.harness.cli_node import running_node
from tests.harness.ports import free_port_numbers
from tests.harness.processes import RealCluster
from tests.harness.waiting import TIMEOUT_S, until, until_sync
from tests.harness.worker_processes import HOOKS_READY, SHORT_LEASE, SUPERVISED, WorkerProcess
from tremula import Client, ClientOptions, open_client

pytestmark = pytest.mark.slow
LONG = "90s"

HOOK = """
import ctypes, fcntl, os, time
from tremula import hook, job, put

@hook("{name}.in", name="{name}", timeout="30s", max_attempts=1, {options})
def handle(context, what: str):
    with open(f"{{context.key}}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        with open("calls", "a") as calls:
            calls.write(f"{{what}}:{release} ")
        while what.startswith("wait") and not os.path.exists(what):
            time.sleep(0.01)  # sleep: polls for the test's file
    if what == "segfault":
        ctypes.string_at(0)
    return put("{name}", what)
"""
JOB = '@job("mail")\ndef send(job): return "sent"\n'


class Team:
    """One hook, its workers and its calls."""

    def __init__(self, name: str, folder: Path, stack: ExitStack) -> None:
        self.name = name
        self.folder = folder
        self._stack = stack
        (folder / "calls").touch()
        self.write(1)

    def write(self, release: int, options: str = "", more: str = "") -> None:
        code = HOOK.format(name=self.name, release=release, options=options)
        (self.folder / "app.py").write_text(code + more)

    def start(self, endpoints: str, *flags: str, **variables: str) -> WorkerProcess:
        variables["PYTHONDONTWRITEBYTECODE"] = "1"  # two releases may have one size and time
        worker = WorkerProcess(endpoints, self.folder, *SUPERVISED, "app", *flags, **variables)
        self._stack.callback(lambda: print(worker.log[-5_000:]))
        return self._stack.enter_context(worker)

    @property
    def calls(self) -> list[str]:
        return (self.folder / "calls").read_text().split()

    def send(self, client: Client, what: str) -> int:
        return client.publish(f"{self.name}.in", what, key="k")

    def handle(self, client: Client, what: str) -> str:
        return client.wait_handled(self.name, self.send(client, what), timeout=LONG).state

    def begin(self, client: Client, what: str) -> None:
        self.send(client, what)
        until_sync(lambda: any(each.startswith(what) for each in self.calls))


@pytest.fixture
def team(tmp_path: Path) -> Iterator[Team]:
    with ExitStack() as stack:
        yield Team(tmp_path.name, tmp_path, stack)


def readiness(port: int) -> str:
    url = f"http://127.0.0.1:{port}/ready"
    return httpx.get(url, trust_env=False, verify=False, timeout=TIMEOUT_S).text.strip()


def test_deploys_repeat_nothing(address: str, client: Client, team: Team) -> None:
    """A running call finishes with its old code, after SIGHUP and after SIGTERM."""
    (port,) = free_port_numbers(1)
    old = team.start(address, f"--health=127.0.0.1:{port}")
    old.wait_for(HOOKS_READY)
    until_sync(lambda: readiness(port) == "ok")
    team.begin(client, "wait-a")
    team.write(2)
    old.process.send_signal(signal.SIGHUP)
    old.wait_for(HOOKS_READY, 2)
    (team.folder / "wait-a").touch()
    old.wait_for("the old code has finished")
    team.begin(client, "wait-b")
    old.process.terminate()
    until_sync(lambda: readiness(port) == "draining")
    team.send(client, "backlog")
    (team.folder / "wait-b").touch()
    assert old.process.wait(TIMEOUT_S) == 0
    assert getattr(client.get(team.name), "value", None) == b"wait-b"
    team.write(3)
    team.start(address)
    assert team.handle(client, "segfault") == "dead_letter"
    assert team.handle(client, "last") == "done"
    assert team.calls == ["wait-a:1", "wait-b:2", "backlog:3", "segfault:3", "last:3"]


def test_refused_hooks_do_not_stop_the_jobs(tmp_path: Path, team: Team) -> None:
    """The token is one for jobs, as before workers ran hooks. The log names each hook."""
    team.write(1, more=JOB + "@hook()\ndef for_a_table(context): pass")
    (port,) = free_port_numbers(1)
    with running_node(tmp_path) as address:
        with open_client(address) as anonymous:
            admin = anonymous.tokens.create("admin", ["admin"])["token"]
        with open_client(address, options=ClientOptions(token=admin)) as client:
            narrow = client.tokens.create("narrow", ["jobs.work:mail"])["token"]
            worker = team.start(address, f"--health=127.0.0.1:{port}", TREMULA_TOKEN=narrow)
            worker.wait_for(f'does not run the hook "{team.name}"')
            worker.wait_for('does not run the hook "for_a_table"')
            assert "handlers.manage" in worker.log
            assert client.submit("mail", "send").wait(timeout=LONG) == "sent"
            until_sync(lambda: readiness(port) == "ok")
            assert worker.stop() == 0


@pytest.mark.full
def test_a_hook_of_the_nodes_stays_there(tmp_path: Path, team: Team) -> None:
    """The nodes and a job worker load one module."""
    team.write(1, more=JOB)
    with running_node(tmp_path, '[hooks]\nmodules = ["app"]') as address:
        worker = team.start(address)
        worker.wait_for(f'does not run the hook "{team.name}"')
        worker.wait_for("running up to")
        assert worker.stop() == 0


@pytest.mark.full
def test_a_refused_deploy_changes_nothing(address: str, client: Client, team: Team) -> None:
    """A reload keeps the old code, and a new worker with nothing to run exits."""
    worker = team.start(address)
    worker.wait_for(HOOKS_READY)
    team.write(2, 'scope="leader"')
    worker.process.send_signal(signal.SIGHUP)
    worker.wait_for("the old code stays")
    refused = team.start(address)
    assert refused.process.wait(TIMEOUT_S) == 1
    assert "scope" in refused.log
    assert team.handle(client, "event") == "done"
    assert team.calls == ["event:1"]


@pytest.mark.full
def test_a_worker_runs_only_what_is_selected(address: str, client: Client, team: Team) -> None:
    """The end of --drain returns an event without using its only attempt."""
    team.write(1, more=JOB)
    team.start(address, "--queue=mail").wait_for("--hook")
    worker = team.start(address, "--hook=test_*", "--drain=100ms")
    worker.wait_for(HOOKS_READY)
    team.begin(client, "wait")
    assert worker.stop() == 0
    assert "running up to" not in worker.log
    (team.folder / "wait").touch()
    team.start(address)
    assert team.handle(client, "last") == "done"
    assert team.calls == ["wait:1", "wait:1", "last:1"]


def test_a_paused_supervisor_loses_its_call(tmp_path: Path, team: Team) -> None:
    """The keeper ends the call with its lease, and the worker continues afterwards."""
    with running_node(tmp_path, SHORT_LEASE) as address, open_client(address) as client:
        worker = team.start(address)
        worker.wait_for(HOOKS_READY)
        team.begin(client, "wait")
        worker.process.send_signal(signal.SIGSTOP)
        with (tmp_path / "k.lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
        (tmp_path / "wait").touch()
        worker.process.send_signal(signal.SIGCONT)
        assert team.handle(client, "last") == "done"
        assert team.calls[:2] == ["wait:1", "wait:1"]


@pytest.mark.parametrize("fault", ["kill", pytest.param("pause", marks=pytest.mark.full)])
async def test_a_worker_moves_to_another_node(tmp_path: Path, team: Team, fault: str) -> None:
    """Its call goes on, or ends before a second one, which would find the lock taken."""
    async with RealCluster(tmp_path, settings=SHORT_LEASE) as cluster:
        worker = team.start(cluster.cli_environment()["TREMULA_ENDPOINTS"])
        await until(lambda: HOOKS_READY in worker.log)
        async with cluster.client() as client:
            revision = await client.publish(f"{team.name}.in", "wait", key="k")
        await until(lambda: team.calls)  # a stall may move the worker before this
        node = worker.log.rpartition("through the node ")[2][0]
        async with cluster.client(*cluster.nodes.keys() - {node}) as client:
            if fault == "kill":
                await cluster.kill(node)
            else:
                cluster.pause(node)
            await until(lambda: worker.log.rpartition("through the node ")[2][0] != node)
            await trio.Path(tmp_path / "wait").touch()
            assert (await client.wait_handled(team.name, revision, timeout=LONG)).is_done


LIMITS = """
import os, logging
from tremula import hook, put
kept = []
@hook("limits.in", timeout="30s", max_attempts=1, loop="asyncio")
async def limits(context, what: str):
    logging.info("got %s", what)
    await context.client.put(f"pids/{os.getpid()}", what)
    if what == "leak":
        kept.append(b"x" * 150_000_000)
    return [put("big", bytes(1_000_000))] * 7 if what == "big" else None
"""


@pytest.mark.full
def test_the_limits_of_a_worker_without_jobs(tmp_path: Path, team: Team) -> None:
    """Huge effects fail alone, a leak replaces the process, and a revoked token ends the worker."""
    (tmp_path / "app.py").write_text(LIMITS)
    with running_node(tmp_path) as address:
        with open_client(address) as anonymous:
            admin = anonymous.tokens.create("admin", ["admin"])["token"]
        with open_client(address, options=ClientOptions(token=admin)) as client:
            grants = ["handlers.manage:limits", "topics.read:limits.in", "keys.write:"]
            token = client.tokens.create("team", grants)["token"]
            worker = team.start(address, "--max-memory=150MiB", TREMULA_TOKEN=token)
            worker.wait_for(HOOKS_READY)
            team.name = "limits"
            assert team.handle(client, "big") == "dead_letter"
            assert team.handle(client, "leak") == "done"
            worker.wait_for("exceeds --max-memory")
            assert team.handle(client, "last") == "done"
            assert "got last" in str(client.hooks.history("limits"))
            client.tokens.revoke("team")
            assert worker.process.wait(TIMEOUT_S) == 1


@pytest.mark.full
async def test_a_node_that_stops_repeats_nothing(tmp_path: Path, team: Team) -> None:
    """It waits for the running call, and the worker continues through another node."""
    async with RealCluster(tmp_path) as cluster:
        worker = team.start(cluster.cli_environment()["TREMULA_ENDPOINTS"])
        await until(lambda: HOOKS_READY in worker.log)
        node = worker.log.rpartition("through the node ")[2][0]
        async with cluster.client(*cluster.nodes.keys() - {node}) as client:
            await client.publish(f"{team.name}.in", "wait", key="k")
            await until(lambda: team.calls)
            cluster.nodes[node].send_signal(signal.SIGTERM)
            await cluster.until_logged(node, "stopping")
            last = await client.publish(f"{team.name}.in", "last", key="k")
            await trio.Path(tmp_path / "wait").touch()
            assert await cluster.nodes[node].wait_for_exit() == 0
            assert (await client.wait_handled(team.name, last, timeout=LONG)).is_done
            assert team.calls == ["wait:1", "last:1"]


SENDER = """
from tremula import hook, job, send

for number in range(20):  # so that the hooks take longer to start than the queue
    globals()[f"other{number}"] = hook(f"other.{number}", name=f"other{number}")(lambda _: None)

@hook("credits", name="credit")
def credit(context, cents: int):
    context.store.increment("credited", cents)

@job("payouts")
def pay(job):
    return send(credit, 1)
"""


def test_a_new_hook_gets_what_the_first_jobs_of_its_code_send(
    address: str, client: Client, tmp_path: Path
) -> None:
    """It starts at the end of the log, so the queue waits for it."""
    (tmp_path / "app.py").write_text(SENDER)
    jobs = [client.submit("payouts", "pay") for _ in range(10)]
    with WorkerProcess(address, tmp_path, *SUPERVISED, "app") as worker:
        worker.wait_for(HOOKS_READY)
        for each in jobs:
            each.wait(timeout=LONG)
        last = client.publish("credits", 0)
        client.wait_handled("credit", last, timeout=LONG)
        assert client.get("credited", int) == 10
