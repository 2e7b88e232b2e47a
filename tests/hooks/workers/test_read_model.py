"""A model of the reads that no commit validates: one key, and no write.

Each counter only grows. An event names a value that its counter had reached, so a hook must never
read less. Nor may it read less than it has just written through its client, or, without local
reads, than any write that was acknowledged before the read.
"""

import os
from contextlib import suppress
from random import Random
from types import ModuleType
from typing import Any

import pytest
import trio

from cluster.core.node.hooks.key_reads import KeyReads
from simulation.testing import Cluster, SimulatedCluster
from tests.simulation.derived.workers import Worker
from tests.simulation.mutants.mutant import Mutant, edit
from tremula import HookContext, TremulaError, hook

pytestmark = pytest.mark.slow

SEEDS = range(*map(int, os.environ.get("TREMULA_READ_SEEDS", "0:2").split(":")))
READS_MIN = 10
SEEDS_MAX = 10  # to catch a planted bug
KEYS = "abcd"
CHAOS_S = 8


class Model:
    """Writers, and the hook that reads their counters."""

    def __init__(self, seed: int, has_local_reads: bool) -> None:
        self.reads = 0
        self.stale: list[str] = []
        self._random = Random(seed)
        self._has_local_reads = has_local_reads
        self._acknowledged = dict.fromkeys(KEYS, 0)
        self.module: Any = ModuleType("counters")

        async def check(context: HookContext, reached: int) -> None:
            await self._check(context, reached)

        check.__module__ = self.module.__name__
        self.module.check = hook("counted", retry_for="1h", backoff=["100ms"])(check)

    async def _check(self, context: Any, least: int) -> None:
        key = context.key
        await trio.sleep(self._random.choice((0, 0, 0, 0.02, 1.5)))  # sleep: may outlast its node
        if self._random.random() < 0.3:
            least = await context.client.increment(key)
        elif not self._has_local_reads:
            least = self._acknowledged[key]
        found = await context.store.get(key, int) or 0
        self.reads += 1
        if found < least:
            self.stale.append(f"event {context.revision} has read {found} instead of {least}")

    async def write(self, cluster: Cluster, key: str) -> None:
        async with cluster.client() as client:
            while True:
                with suppress(TremulaError):
                    self._acknowledged[key] = await client.increment(key)
                    if self._random.random() < 0.1:
                        await client.publish("counted", self._acknowledged[key], key=key)
                await cluster.sleep(0.02)

    async def play(self, in_worker: bool, cluster: Cluster) -> None:
        async with cluster.client() as client, trio.open_nursery() as nursery:
            if in_worker:  # its hook's client may use another node than its session
                cluster.spawn("worker", Worker(self.module, client).serve)
            await cluster.eventually(client.hooks.list)
            for key in KEYS:
                nursery.start_soon(self.write, cluster, key)
            await cluster.sleep(2)
            async with cluster.chaos(CHAOS_S):
                pass
            while self.reads <= READS_MIN:  # the faults may have left the hook no time
                await cluster.sleep(0.5)
            nursery.cancel_scope.cancel()


def run(seed: int, place: str, local_reads: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TREMULA_LOCAL_READS", local_reads)
    monkeypatch.setenv("TREMULA_LOOP", "trio")
    model = Model(seed, local_reads == "true")

    async def scenario(cluster: Cluster) -> None:
        await model.play(place == "worker", cluster)

    SimulatedCluster(seed).run(scenario, hooks=[] if place == "worker" else [model.module.check])
    assert not model.stale, f"a stale read: {model.stale[0]}"
    assert model.reads > READS_MIN


@pytest.mark.costly
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("place", "local_reads"), [("node", "true"), ("worker", "true"), ("worker", "false")]
)
def test_no_read_is_stale(
    seed: int, place: str, local_reads: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nodes crash and lag, and the worker moves."""
    run(seed, place, local_reads, monkeypatch)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("mutant", "local_reads"),
    [
        (Mutant(edit(name, function, old, new), "a stale read"), local_reads)
        for name, function, old, new, local_reads in (
            ("values_are_cached", KeyReads._values_of,
             "get(key)", "vars(self).setdefault(key, get(key))", "true"),
            ("a_read_after_a_write_is_local", HookContext._read_keys,
             "not usage.has_client", "True", "true"),
            ("every_read_is_local", KeyReads.read, "if is_local:", "if True:", "false"),
        )
    ],
    ids=str,
)  # fmt: skip
def test_a_planted_bug_is_caught(
    mutant: Mutant, local_reads: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each lets a worker read an old value."""
    mutant.plant(monkeypatch)

    def search() -> None:
        for seed in range(SEEDS_MAX):
            run(seed, "worker", local_reads, monkeypatch)

    with pytest.raises(AssertionError, match="a stale read"):
        search()
