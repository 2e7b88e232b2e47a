"""Totals are exact on a node, and in a worker with a narrow token."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.harness.cli_node import running_node
from tests.harness.waiting import until_sync
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess
from tests.hooks.execution.transactions import programs
from tremula import Client, ClientOptions, open_client, publish

pytestmark = pytest.mark.slow
LONG = "90s"
GRANTS = [
    "handlers.manage:*", "topics.read:bank.>", "keys.read:totals/", "keys.write:totals/",
    "jobs.work:bank",
]  # fmt: skip


@pytest.fixture(scope="module", params=["node", "worker"])
def place(request: Any) -> str:
    return request.param


@pytest.fixture(scope="module")
def client(place: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    folder = tmp_path_factory.mktemp("node")
    extra = f'[hooks]\nmodules = ["{programs.__name__}"]\n' if place == "node" else ""
    with running_node(folder, extra) as address, open_client(address) as opened:
        if place == "node":
            until_sync(lambda: len(opened.hooks.list()) >= 10)
            yield opened
            return
        options = ClientOptions(token=opened.tokens.create("admin", ["admin"])["token"])
        with open_client(address, options=options) as admin:
            token = admin.tokens.create("team", GRANTS)["token"]
            command = *SUPERVISED, programs.__name__
            with WorkerProcess(address, folder, *command, TREMULA_TOKEN=token) as worker:
                worker.wait_for(HOOKS_READY)
                yield admin


def handle(client: Client, handler: str, topic: str, events: list[tuple[str, object]]) -> list[str]:
    """Publish events with their keys, and return the outcome of each."""
    first, count = client.batch([publish(topic, payload, key=key) for key, payload in events])
    revisions = range(first, first + count)
    return [client.wait_handled(handler, each, timeout=LONG).state for each in revisions]


def value(client: Client, key: str) -> Any:
    entry = client.get(key)
    return entry and json.loads(entry.value)


@pytest.mark.parametrize(
    ("name", "prefix"), [("count", "totals/"), ("count_async", "totals/async/")]
)
def test_reads_see_the_effects_of_earlier_events(client: Client, name: str, prefix: str) -> None:
    """A read through the client and a returned put count every event of a key."""
    assert set(handle(client, name, f"bank.{name}", [(f"k{n % 4}", "") for n in range(100)])) == {
        "done"
    }
    assert [value(client, f"{prefix}k{n}") for n in range(4)] == [25] * 4


def test_an_index_is_a_part_of_the_transaction(client: Client) -> None:
    """All keys read the whole index, and add to it."""
    events = [(f"k{n % 4}", "") for n in range(40)]
    assert set(handle(client, "queue_up", "bank.queue", events)) == {"done"}
    numbers = [int(each.value) for each in client.every_key("totals/queue/records#")]
    assert sorted(numbers) == list(range(40))


def test_a_lost_race_runs_again(client: Client) -> None:
    """With `expected_revision`, one total for all keys is exact."""
    events = [(f"k{n % 10}", "") for n in range(60)]
    assert set(handle(client, "count_all", "bank.count_all", events)) == {"done"}
    assert value(client, "totals/all") == 60


def test_a_condition_that_cannot_hold_is_a_dead_letter(client: Client) -> None:
    """The key is missing, then exists, and the revision is too old or in the future."""
    events = [("k", revision) for revision in (1, 0, 0, 1, 10**9)]
    states = handle(client, "never", "bank.never", events)
    assert states == ["dead_letter", "done", "dead_letter", "dead_letter", "dead_letter"]
    letters = client.group("hook.never").dead_letters()
    assert all("revision_mismatch" in letter["error"] for letter in letters)


def test_conflicts_keep_the_order_and_use_no_attempt(client: Client) -> None:
    """All events write one key, and each has a single attempt."""
    events = [(f"k{n % 5}", n) for n in range(400)]
    assert set(handle(client, "append", "bank.append", events)) == {"done"}
    assert value(client, "totals/appended") == 400
    for key in range(5):
        assert value(client, f"totals/list/k{key}") == list(range(key, 400, 5))


def test_a_batch_is_one_transaction(client: Client) -> None:
    """Batches of different partitions conflict as a whole."""
    events = [(f"k{n % 20}", n) for n in range(200)]
    assert set(handle(client, "add_batch", "bank.batch", events)) == {"done"}
    assert value(client, "totals/batches") == sum(range(200))


def test_transfers_keep_their_sum(client: Client) -> None:
    """Typed values under two keys change together."""
    for number in range(6):
        client.put(f"totals/accounts/{number}", programs.Account(balance=10))
    events = [
        (str(n % 6), programs.Transfer(to=str((n + 1 + n // 6 % 5) % 6), cents=1 + n % 7))
        for n in range(120)
    ]
    assert set(handle(client, "transfer", "bank.transfer", events)) == {"done"}
    accounts = [value(client, f"totals/accounts/{number}") for number in range(6)]
    assert sum(each["balance"] for each in accounts) == 60
    assert min(each["balance"] for each in accounts) >= 0
    assert [each["transfers"] for each in accounts] == [20] * 6


def test_a_failed_attempt_writes_nothing(client: Client) -> None:
    """Its reads were current, so it is a dead letter."""
    assert handle(client, "refuse", "bank.refuse", [("k", "")]) == ["dead_letter"]
    assert client.get("totals/refused") is None


def test_the_store_needs_the_grants(client: Client, place: str) -> None:
    """A worker cannot read beyond its token."""
    client.put("secret", "1234")
    states = handle(client, "peek", "bank.peek", [("k", "secret")] * 2)
    assert states == ["done" if place == "node" else "dead_letter"] * 2
    assert value(client, "totals/peeked") == (1234 if place == "node" else None)


def test_jobs_are_transactions(client: Client) -> None:
    """Each job has one attempt, and returns a total of its own."""
    handles = [client.submit(programs.add, 1) for _ in range(30)]
    assert sorted(each.wait(timeout=LONG) for each in handles) == list(range(1, 31))
    assert value(client, "totals/jobs") == 30
