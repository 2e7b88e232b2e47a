"""A hook behaves alike in `tremula-worker` and in the `hook_worker` of each kind of client."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.conformance.cases import CASES, Case
from tests.conformance.outcomes import LONG, PATIENT
from tests.harness.cli_node import running_node
from tests.harness.waiting import until_sync
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import Client, open_client

pytestmark = pytest.mark.slow
APP = "tests.conformance.hook_app"
KINDS = ["in_thread", "on_asyncio", "on_trio"]
# A sync hook in the user's program is never interrupted; see test_in_program.py.
HOOK_CASES = [each for each in CASES if each.is_hook and each.name != "hook_overruns"]


@pytest.fixture(scope="module", params=["supervised", "blocking", "asyncio", "trio"])
def client(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    folder = tmp_path_factory.mktemp("node")
    command = ["-m", "tests.conformance.hook_program", request.param]
    if request.param == "supervised":
        command = [*SUPERVISED, "--hook=*"]
    with (
        running_node(folder, PATIENT) as address,
        WorkerProcess(address, folder, *command, APP),
        open_client(address) as opened,
    ):
        yield opened


def dead_letters_of(client: Client, name: str, revision: int) -> list[Any]:
    """Wait until a hook is deployed, and has handled an event."""
    until_sync(lambda: f"hook.{name}" in [group["name"] for group in client.groups()])
    client.wait_handled(name, revision, timeout=LONG)
    return client.group(f"hook.{name}").dead_letters(revision - 1)


@pytest.mark.parametrize("case", HOOK_CASES, ids=str)
def test_a_case(client: Client, case: Case, tmp_path: Path) -> None:
    """The function and the middleware leave the expected trace."""
    trace = tmp_path / "trace"
    for _ in range(20):
        dead_letters = dead_letters_of(client, case.name, client.request(*case.start(trace)))
        if not case.was_cut_short(trace):
            break
    case.check(trace, dead_letters)


@pytest.mark.parametrize("name", KINDS)
@pytest.mark.parametrize("error", ["SystemExit", "CancelledError"])
def test_any_exception_fails_only_its_event(client: Client, name: str, error: str) -> None:
    """That includes those that would end a thread or an event loop."""
    assert error in str(dead_letters_of(client, name, client.publish(name, error)))
    assert not dead_letters_of(client, name, client.publish(name, "return"))


@pytest.mark.parametrize("name", KINDS)
def test_an_attempt_has_the_context_variables_of_the_start(client: Client, name: str) -> None:
    """It does not see those of an earlier attempt."""
    for _ in range(2):
        assert not dead_letters_of(client, name, client.publish(name, "return"))
        assert client.get("region", str) == "from the start"


def test_hooks_that_share_a_key_out_of_order_are_reported(client: Client) -> None:
    """The first event waits until the second has run."""
    first = client.publish("placed", b"", key="7")
    client.publish("paid", b"", key="7")
    assert not dead_letters_of(client, "placed", first)
    until_sync(lambda: "unordered_hooks" in str(client.hooks.list(search="placed")))
