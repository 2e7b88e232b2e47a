"""The workloads of keys and events: correct runs pass, and their checks find planted bugs."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

import cluster.core.machine.apply_context
import cluster.core.machine.kv
import cluster.core.machine.kv_table
import cluster.core.machine.transactions
from cluster.core.machine.registry import OPERATIONS
from simulation.history import Outcome
from simulation.node.workloads.events.publishers import Publishers
from simulation.node.workloads.keys.ring import Ring
from simulation.node.workloads.keys.transactions import Transactions
from simulation.node.workloads.keys.ttl import Ttl
from simulation.node.world import World
from simulation.violation import Violation
from tremula.values.rejection import Rejection

SEEDS_MAX = 20
HOUR_MS = 3_600_000
"""The skew is positive, because a slow clock expires keys early until a new leader has heard from
all nodes."""

Patch = pytest.MonkeyPatch
WORKLOADS: dict[str, type[Transactions | Ring | Ttl | Publishers]] = {
    "transactions": Transactions,
    "ring": Ring,
    "ttl": Ttl,
    "publishers": Publishers,
}


def run(seed: int, *workloads: str) -> World:
    """Run only these workloads and the registers, with one clock an hour ahead."""
    drawn = World(seed, 3).options
    faults = {kind: weight for kind, weight in drawn.faults.items() if kind != "clock"}
    options = replace(drawn, workloads=workloads, faults=faults, clock_skew_ms=HOUR_MS)
    world = World(seed, 3, options=options)
    world.run()
    return world


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize("seed", range(3))
def test_a_seed_is_clean(seed: int) -> None:
    """Each workload's checks pass, and some of its requests succeed."""
    world = run(seed, *WORKLOADS)
    for name, kind in WORKLOADS.items():
        (workload,) = (w for w in world.workloads if isinstance(w, kind))
        outcomes = [submission.outcome for submission in workload.submissions.by_name.values()]
        assert outcomes.count(Outcome.OK) > 2, name


def refused_transactions_leave_traces(patch: Patch) -> None:
    """Plant a bug: a rejected transaction keeps its earlier writes."""
    patch.setattr(
        cluster.core.machine.apply_context.ApplyContext, "atomically", lambda self, steps: steps()
    )


def values_are_not_compared(patch: Patch) -> None:
    """Plant a bug: every value comparison succeeds."""
    holds = cluster.core.machine.transactions._evaluate_compare

    def careless(
        apply: cluster.core.machine.apply_context.ApplyContext, compare: list[Any], budget: Any
    ) -> bool:
        return compare[1] == "value" or holds(apply, compare, budget)

    patch.setattr(cluster.core.machine.transactions, "_evaluate_compare", careless)


def keys_expire_early(patch: Patch) -> None:
    """Plant a bug: an overwritten key keeps its old deadline."""
    store = cluster.core.machine.kv.store

    def keep(
        apply: cluster.core.machine.apply_context.ApplyContext, key: str, *rest: Any
    ) -> int | Rejection:
        before = cluster.core.machine.kv_table.get_cached(apply, key, 0)
        result = store(apply, key, *rest)
        if before is not None and before.expires_ms is not None:
            apply.execute("UPDATE kv SET expires_ms = ? WHERE key = ?", (before.expires_ms, key))
            apply.rows.pop(key, None)
        return result

    patch.setattr(cluster.core.machine.kv, "store", keep)


def batch_revision_is_off_by_one(patch: Patch) -> None:
    """Plant a bug: a batch reports a first revision that is one too high."""
    operation = OPERATIONS["publish_batch"]

    def tell(
        apply: cluster.core.machine.apply_context.ApplyContext, items: Any
    ) -> list[int] | Rejection:
        result = operation.function(apply, items)
        return result if isinstance(result, Rejection) else [result[0] + 1, result[1]]

    patch.setitem(OPERATIONS, "publish_batch", operation._replace(function=tell))


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize(
    ("name", "plant"),
    [
        ("transactions", refused_transactions_leave_traces),
        ("transactions", values_are_not_compared),
        ("ring", values_are_not_compared),
        ("ttl", keys_expire_early),
        ("publishers", refused_transactions_leave_traces),
        ("publishers", batch_revision_is_off_by_one),
    ],
)
def test_a_planted_bug_is_caught(
    name: str, plant: Callable[[Patch], None], monkeypatch: Patch
) -> None:
    """The workload's checks catch the bug within a bounded number of seeds."""
    plant(monkeypatch)
    for seed in range(SEEDS_MAX):
        try:
            run(seed, name)
        except BaseExceptionGroup as group:
            if group.subgroup(Violation) is None:
                raise
            return
        except Violation:
            return
    pytest.fail(f"not caught in {SEEDS_MAX} seeds")
