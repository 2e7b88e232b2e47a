"""Writes that wait for the code of a rule take no space in the write window."""

from collections import Counter

import pytest
import trio

from cluster.features.vetoes.evaluation import Rules, VetoVerdict
from cluster.features.vetoes.gate import OwnRules
from hooks.limits import VETO_SLOTS
from tests.cluster.client_cluster import client_of, cluster_of
from tests.cluster.features.vetoes.rules import rule
from tests.harness.waiting import until

pytestmark = pytest.mark.idle_clock


class HeldRules(OwnRules):
    """Code that allows all requests, once the test lets it continue."""

    def __init__(self) -> None:
        self.may_continue = trio.Event()
        self.calls = 0

    async def call_rules(
        self, rules: Rules, verdict: VetoVerdict, *, transforms: bool = False
    ) -> None:
        for _, items in rules.code_for(verdict, transforms=transforms):
            self.calls += len(items)
            await self.may_continue.wait()


@pytest.mark.parametrize(
    ("requests", "puts", "size", "calls"),
    [
        (30, 1, 24_000, 30),
        (15, 1, 100_000, 15),
        (8, VETO_SLOTS // 2, 1, 4 * VETO_SLOTS),
    ],
    ids=["small writes", "large writes", "more calls than slots"],
)
async def test_calls_run_together(requests: int, puts: int, size: int, calls: int) -> None:
    """A write that no rule covers passes meanwhile."""
    async with cluster_of(1) as cluster, client_of(cluster) as one, client_of(cluster) as other:
        await rule(cluster, name="code", keys="slow/", ask="checks")
        code = cluster.servers[0].gate.own = HeldRules()
        results: list[object] = []
        for request in range(requests):
            batch = [["put", f"slow/{request}/{put}", bytes(size)] for put in range(puts)]
            one.request_nowait("batch", [batch], results.append)
        await until(lambda: code.calls >= calls)
        await other.put("quick", bytes(size))
        assert (code.calls, results) == (calls, [])
        code.may_continue.set()
        await until(lambda: len(results) == requests)
        assert Counter(map(type, results)) == {list: requests}
