"""An event that counts as done has its last attempt in the webhook's history."""

from typing import Any

import pytest
import trio
from trio.testing import MockClock

from hooks.attempts.attempt import Attempt
from hooks.limits import DELIVERIES_KEPT_MAX
from hooks.replicated import attempt_log
from pubsub import group_reads
from tests.harness.waiting import until
from tests.hooks.fake_cluster import FakePort
from tests.hooks.webhooks.served_webhook import MachineCluster, Receiver, serving
from tests.hooks.webhooks.stored_webhook import GROUP
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded

LARGE_RESPONSE = {"headers": {f"x-{number}": "v" * 100 for number in range(20)}}, b"b" * 1_000


class ScriptedReceiver(Receiver):
    """Ends each attempt with the next outcome, after its delay in seconds."""

    def __init__(self, script: list[tuple[float, Outcome]]) -> None:
        super().__init__()
        self.script = script

    async def execute(self, attempt: Attempt) -> Outcome:
        delay_s, outcome = self.script.pop(0)
        await trio.sleep(delay_s)  # sleep: virtual time
        return outcome


@pytest.fixture
def port() -> FakePort:
    cluster = MachineCluster()
    cluster.members = [("a", "")]
    return FakePort(cluster, "a")


def history(port: FakePort) -> list[dict[str, Any]]:
    return attempt_log.page(port.connection, "ep_shop", None, DELIVERIES_KEPT_MAX)


def completed(port: FakePort) -> int:
    return int(port.cluster.describe_group("ep_shop")["completed"])


@pytest.mark.parametrize("last_s", [0, 1], ids=["one checkpoint", "two checkpoints"])
async def test_resends_that_start_in_one_millisecond_each_have_a_row(
    port: FakePort, last_s: int, clock: MockClock
) -> None:
    """They have the same revision, attempt number and time, like a repeated checkpoint's rows."""
    cluster = port.cluster
    receiver = ScriptedReceiver([(0, Succeeded()), (0, Succeeded()), (last_s, Succeeded())])
    async with serving(port, receiver):
        revision = cluster.do("publish", "orders.new", None, b"")
        for _ in range(2):
            cluster.do("replay.step", cluster.do("replay.start", GROUP, revision, revision), 10)
        await until(lambda: completed(port) == 3)
    assert [row["revision"] for row in history(port)] == [revision] * 3


@pytest.mark.parametrize("partitions", [1, 4])
async def test_an_event_is_not_completed_before_its_row(
    port: FakePort, partitions: int, clock: MockClock
) -> None:
    """The rows need several checkpoints, and the node could crash after any of them."""
    missing = []
    receiver = ScriptedReceiver([(0, Succeeded(exchange=LARGE_RESPONSE))] * 200)
    async with serving(port, receiver, partitions=partitions):
        for number in range(200):
            port.cluster.do("publish", "orders.new", str(number), b"")
        port.cluster.watchers.append(lambda: missing.append(completed(port) - len(history(port))))
        await until(lambda: completed(port) == 200)
    assert max(missing) == 0


@pytest.mark.slow
async def test_a_partition_is_handed_over_after_all_its_rows(
    port: FakePort, clock: MockClock
) -> None:
    """The rows of failed attempts need several checkpoints, and no finished event waits."""
    failure = Failed("planned", exchange=LARGE_RESPONSE)
    receiver = ScriptedReceiver([(0, failure)] * 200)
    async with serving(port, receiver, partitions=2, backoff=["1h"], breaker_failures=0):
        for number in range(200):
            port.cluster.do("publish", "orders.new", str(number), b"")
        await until(lambda: not receiver.script)
        port.cluster.do("group.join", GROUP, "b/1", 60_000)
        await until(lambda: group_reads.assignments(port.connection, "b/1"))
        await until(lambda: len(history(port)) == 200)


@pytest.mark.slow
async def test_a_success_is_recorded_after_any_number_of_failures(
    port: FakePort, clock: MockClock
) -> None:
    """The failures fill the queue of rows before a checkpoint is due."""
    failures = [(0, Failed("planned"))] * DELIVERIES_KEPT_MAX
    receiver = ScriptedReceiver([*failures, (0, Succeeded())])
    settings: Any = {"on_failure": "block", "retry_pauses": ["1ms"], "breaker_failures": 0}
    async with serving(port, receiver, **settings):
        port.cluster.do("publish", "orders.new", None, b"")
        await until(lambda: completed(port) == 1)
    assert "error" not in history(port)[0]
