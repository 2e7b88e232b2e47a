"""Series of quick attempts in real processes, on a node and in a worker."""

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.harness.cli_node import running_node
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess
from tremula import Client, open_client, publish

pytestmark = pytest.mark.slow
LONG = "90s"
WARM_UP = 200
HOOKS = """
import asyncio, contextvars, os, time, trio
from tremula import hook, put

PLACE = __name__
SEEN = contextvars.ContextVar("seen", default=False)
calls = []

def handle(context, plan):
    assert not SEEN.get()
    SEEN.set(True)
    calls.append((context.key, context.revision, context.attempt))
    if plan == "fail once" and context.attempt == 1:
        raise ValueError("planned")
    if plan == "crash":
        os._exit(1)
    if plan == "log":
        context.log.info("mine")
    if plan == "too many":
        return [put("many", "")] * 101
    if plan == "trace":
        return put(f"trace/{context.revision}", str(context.traceparent))
    if plan == "list":
        return put("calls", repr([call[1:] for call in calls if call[0] == context.key]))
    if plan != "nothing":
        return put(f"done/{context.revision}", str(context.attempt))

def is_waiting(plan):
    return plan.startswith("/") and not os.path.exists(plan)

def declare(kind, **options):
    name = f"{PLACE}-{kind}"
    return hook(name, name=name, start="earliest", timeout="30s", max_attempts=2, **options)

@declare("sync")
def in_thread(context, plan: str):
    while is_waiting(plan):
        time.sleep(0.01)  # sleep: polls for the test's file
    return handle(context, plan)

@declare("trio", loop="trio")
async def on_trio(context, plan: str):
    while is_waiting(plan):
        await trio.sleep(0.01)  # sleep: polls for the test's file
    return handle(context, plan)

@declare("asyncio", loop="asyncio")
async def on_asyncio(context, plan: str):
    while is_waiting(plan):
        await asyncio.sleep(0.01)  # sleep: polls for the test's file
    return handle(context, plan)
"""
EVERYWHERE = ["node-sync", "node-trio", "node-asyncio", "team-sync"]
SYNC = ["node-sync", "team-sync"]


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    folder = tmp_path_factory.mktemp("series")
    for place in ("node", "team"):
        (folder / f"{place}.py").write_text(HOOKS)
    with (
        running_node(folder, '[hooks]\nmodules = ["node"]\n') as address,
        WorkerProcess(address, folder, *SUPERVISED, "team") as worker,
        open_client(address) as opened,
    ):
        worker.wait_for(HOOKS_READY)
        yield opened
        worker.stop()


class Quick(NamedTuple):
    """A hook that has proved to be quick."""

    client: Client
    name: str

    def send(self, *events: tuple[str, str]) -> list[int]:
        """Publish pairs of a key and a plan in one entry, so that they are read together."""
        return self.client.publish_all([publish(self.name, plan, key=key) for key, plan in events])

    def value(self, key: str) -> str:
        entry = self.client.get(key)
        assert entry is not None
        return entry.value.decode()

    def states(self, revisions: list[int]) -> list[str]:
        return [self.client.wait_handled(self.name, each, timeout=LONG).state for each in revisions]


@pytest.fixture
def quick(client: Client, name: str) -> Quick:
    quick = Quick(client, name)
    assert quick.states(quick.send(*[("warm", "nothing")] * WARM_UP)[-1:]) == ["done"]
    return quick


@pytest.mark.parametrize("name", EVERYWHERE)
def test_each_event_has_its_own_attempt(quick: Quick) -> None:
    """A failure is retried before the next event of its key, and output stays with its event."""
    key = quick.name
    plans = [(key, "put"), ("other", "log"), (key, "fail once"), (key, "put"), (key, "list")]
    first, logged, failed, later, last = revisions = quick.send(*plans)
    assert set(quick.states(revisions)) == {"done"}
    expected = [(first, 1), (failed, 1), (failed, 2), (later, 1), (last, 1)]
    assert quick.value("calls") == repr(expected)
    history = quick.client.hooks.history(quick.name)["attempts"]
    assert [each["revision"] for each in history if "mine" in each["output"]] == [logged]


@pytest.mark.parametrize("name", EVERYWHERE)
@pytest.mark.parametrize("later_keys", ["", "cd"])
def test_a_slow_attempt_holds_no_other_key(quick: Quick, later_keys: str, tmp_path: Path) -> None:
    """The events before and after it are committed while it runs."""
    gate = tmp_path / "gate"
    later = [(key, "put") for key in later_keys]
    before, slow, *after = quick.send(("a", "put"), ("b", str(gate)), *later)
    assert set(quick.states([before, *after])) == {"done"}
    gate.touch()
    assert quick.states([slow]) == ["done"]
    assert quick.value(f"done/{slow}") == "1"


@pytest.mark.parametrize("name", SYNC)
@pytest.mark.parametrize("plan", ["crash", "too many"])
def test_only_the_culprit_uses_up_attempts(quick: Quick, plan: str) -> None:
    """Its neighbours in the series succeed with their first attempt."""
    before, culprit, *after = quick.send(("a", "put"), ("b", plan), ("c", "put"), ("b", "put"))
    assert quick.states([culprit, before, *after]) == ["dead_letter", "done", "done", "done"]
    assert {quick.value(f"done/{each}") for each in (before, *after)} == {"1"}


def check_traceparents(quick: Quick, tmp_path: Path) -> None:
    """The events gather behind one that waits, and then run in series."""
    quick.send(("k", str(tmp_path / "go")))
    traces = [f"00-{number:032x}-{'b' * 16}-00" if number % 3 else None for number in range(1, 9)]
    clients = [quick.client.with_meta(traceparent=each) for each in traces]
    revisions = [each.publish(quick.name, "trace", key="k") for each in clients]
    (tmp_path / "go").touch()
    assert quick.states(revisions[-1:]) == ["done"]
    assert [quick.value(f"trace/{each}") for each in revisions] == list(map(str, traces))


@pytest.mark.parametrize("name", SYNC)
def test_each_attempt_has_the_traceparent_of_its_own_event(quick: Quick, tmp_path: Path) -> None:
    """The node sends none with a series."""
    check_traceparents(quick, tmp_path)
