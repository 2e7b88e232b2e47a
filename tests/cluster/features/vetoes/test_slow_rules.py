"""Requests whose rules take long: other clients are served meanwhile, and the bounds hold."""

from typing import Any

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from cluster.core.machine.operations import EACH, pack
from cluster.features.vetoes import gate as gate_module
from cluster.features.vetoes.gate import OwnRules
from hooks.conditions import evaluator
from hooks.conditions.evaluation import Evaluation
from tests.cluster.client_cluster import Cluster, client_of, cluster_of
from tests.cluster.features.vetoes.rules import BAD, GOOD, TOTALS, rule, stored
from tests.cluster.tokens import apply
from tests.harness.waiting import until
from tremula.effects import put
from tremula.errors import LimitExceeded, Overloaded, Vetoed

pytestmark = pytest.mark.idle_clock

COSTLY = {"name": "costly", "keys": "slow/", "require": r"data.value.matches(r'(?i)^[\S]+$')"}


class HeldEvaluator(evaluator.Evaluator):
    """Stands for a worker that is busy until the test lets it continue."""

    def __init__(self) -> None:
        self.may_continue = trio.Event()
        self.values: list[bytes] = []

    async def evaluate(self, evaluation: Evaluation) -> None:
        assert evaluation.delivery is not None
        self.values.append(evaluation.delivery.event.data[0])
        await self.may_continue.wait()
        evaluation.run()
        evaluation.cpu_s = 1.0


@pytest.fixture
def worker(monkeypatch: pytest.MonkeyPatch) -> HeldEvaluator:
    """The evaluator of all gates. Only it delays a request: time slices do not end."""
    monkeypatch.setattr(OwnRules, "evaluator", held := HeldEvaluator())
    monkeypatch.setattr(evaluator, "SLICE_S", 1e6)
    return held


def submit(cluster: Cluster, session: int, seq: int, name: str, *args: Any) -> list[Any]:
    """Pass a request to the gate; the list gets its result."""
    results: list[Any] = []
    cluster.servers[0].gate.submit(pack(session, seq, name, list(args), "test"), results.append)
    return results


async def test_a_large_batch_is_evaluated_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Here a slice ends after each step, so the loop runs once for each put."""
    monkeypatch.setattr(evaluator, "SLICE_S", 1e-9)
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **TOTALS)
        puts = [["put", f"orders/{number}", GOOD] for number in range(200)]
        results, turns = submit(cluster, 0, 0, "batch", puts), 0
        while not results:
            turns += 1
            await trio.lowlevel.checkpoint()
        assert turns >= len(puts)
        assert await client.count(prefix="orders/") == len(puts)
        with pytest.raises(Vetoed):
            await client.batch([put("orders/a", GOOD)] * 50 + [put("orders/b", BAD)])


async def test_only_writes_to_the_same_key_wait(worker: HeldEvaluator) -> None:
    """Requests keep their order, including a delete to which no rule applies."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **COSTLY)
        session = await apply(cluster, "session.open")
        submit(cluster, session, 1, "batch", [["put", "slow/1", b"a"], ["put", "quick", b"1"]])
        submit(cluster, session, 2, "delete", "quick")
        last = submit(cluster, session, 3, "put", "quick", b"3")
        other = submit(cluster, session, 4, "put", "other", b"")
        await until(lambda: bool(other))
        assert await stored(client, "quick") is None
        worker.may_continue.set()
        await until(lambda: bool(last))
        entry = await client.get("quick")
        assert entry is not None
        assert (entry.value, entry.version) == (b"3", 1)


async def test_a_split_series_keeps_its_position(worker: HeldEvaluator) -> None:
    """Its single requests come before those that waited for the series."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **COSTLY)
        session = await apply(cluster, "session.open")
        calls = [["slow/1", b"first"], ["slow/1", b"not this"], ["slow/1", b"second"]]

        def split(result: object) -> None:
            for seq, call in enumerate(calls, 1):
                submit(cluster, session, seq, "put", *call)

        cluster.servers[0].gate.submit(pack(session, 1, EACH, ["put", calls], "test"), split)
        last = submit(cluster, session, 4, "put", "slow/1", b"last")
        worker.may_continue.set()
        await until(lambda: bool(last))
        events = (await client.read_events(1)).events
        assert [each.data[0] for each in events if each.key] == [b"first", b"second", b"last"]


async def test_a_retry_is_not_evaluated_again(
    worker: HeldEvaluator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It waits for the first attempt and gets its result."""
    monkeypatch.setattr(gate_module, "RETRY_CHECK_S", 0.0)
    async with cluster_of(1) as cluster:
        await rule(cluster, **COSTLY)
        session = await apply(cluster, "session.open")
        first, retry = (submit(cluster, session, 1, "put", "slow/1", b"a") for _ in range(2))
        worker.may_continue.set()
        await until(lambda: bool(retry))
        assert (retry, worker.values) == (first, [b"a"])


async def test_a_rule_that_comes_during_an_evaluation_applies(worker: HeldEvaluator) -> None:
    """The request is evaluated again."""
    async with cluster_of(1) as cluster:
        await rule(cluster, **COSTLY)
        results = submit(cluster, 0, 0, "put", "slow/1", b"a")
        await rule(cluster, name="new", keys="slow/", require="false")
        worker.may_continue.set()
        await until(lambda: bool(results))
        assert results[0].detail.startswith("new: ")


async def test_the_time_of_a_request_is_bounded(worker: HeldEvaluator) -> None:
    """Padding a request does not get it past a rule that allows on failure."""
    worker.may_continue.set()
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **COSTLY, on_failure="allow")
        with pytest.raises(LimitExceeded, match="veto_evaluation_ms_max"):
            await client.batch([put(f"slow/{number}", b"a") for number in range(100)])
        assert len(worker.values) <= 31
        assert await client.count(prefix="slow/") == 0


async def test_delayed_requests_are_bounded(
    worker: HeldEvaluator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The places become free again."""
    monkeypatch.setattr(gate_module, "VETO_DELAYED_MAX", 2)
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **COSTLY)
        results = [submit(cluster, 0, 0, "put", f"slow/{number}", b"a") for number in range(3)]
        assert isinstance(results[2][0], Overloaded)
        worker.may_continue.set()
        await wait_all_tasks_blocked()
        assert await client.put("slow/3", b"a") > 0


async def test_a_bug_in_a_delayed_request_fails_only_that_request(worker: HeldEvaluator) -> None:
    """It is counted as a fault."""
    worker.values = None  # type: ignore[assignment]
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **COSTLY)
        results = submit(cluster, 0, 0, "put", "slow/1", b"a")
        await until(lambda: bool(results))
        assert cluster.servers[0].counts["faults"] == 1
        assert await client.put("other", b"") > 0
