"""The rows of the comparison: a measurement, its conditions and Tremula's targets."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from benchmarks.conditions.measurements import (
    Figures,
    backlog,
    catch_up,
    hook_delay,
    latencies,
    locks,
    overload,
    put_rate,
)
from benchmarks.conditions.systems import Conditions, System


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    least: float = 0
    most: float = math.inf
    is_ratio: bool = False  # to etcd's figure

    def is_missed(self, value: float, ratio: float | None) -> bool:
        found = ratio if self.is_ratio else value
        return found is not None and not self.least <= found <= self.most

    def __str__(self) -> str:
        bound = f">= {self.least:g}" if self.least else f"<= {self.most:g}"
        return f"ratio {bound}" if self.is_ratio else bound


@dataclass(frozen=True, slots=True)
class Row:
    measure: Callable[[System, float], Awaitable[Figures]]
    conditions: Conditions = field(default_factory=Conditions)
    targets: Mapping[str, Target] = field(default_factory=dict)  # by figure
    seconds: float = 3
    has_peer: bool = True


ZONES = Conditions(fsync_ms=2, round_trip_ms=2)
REGIONS = Conditions(round_trip_ms=60)
# By default, etcd keeps 100,000 entries of any size, and would send those.
COMPACTED = replace(REGIONS, etcd_environment=("ETCD_SNAPSHOT_COUNT=1000",))
WITH_HOOK = Conditions(settings='[hooks]\nmodules = ["benchmarks.conditions.hook"]\n')

ONE_CLIENT = {"puts/s": Target(least=0.9, is_ratio=True)}
MANY_CLIENTS = {"puts/s": Target(least=1, is_ratio=True)}
STABLE = {"locks lost": Target(most=0), "elections": Target(most=0)}
GOODPUT = {"goodput / capacity": Target(least=0.8)}
RESPONSIVE = {"other client, p99 (ms)": Target(most=1_000), "recovery (s)": Target(most=5)}
CATCH_UP = {"catch-up (s)": Target(most=2, is_ratio=True)}
ON_TIME = {"longest delay (s)": Target(most=1)}

ROWS = {
    "fsync2-one": Row(partial(put_rate, 1), Conditions(fsync_ms=2), ONE_CLIENT),
    "fsync2-many": Row(partial(put_rate, 64), Conditions(fsync_ms=2), MANY_CLIENTS),
    "fsync10-one": Row(partial(put_rate, 1), Conditions(fsync_ms=10), ONE_CLIENT),
    "fsync10-many": Row(partial(put_rate, 64), Conditions(fsync_ms=10), MANY_CLIENTS),
    "fsync10-latency": Row(latencies, Conditions(fsync_ms=10)),
    "locks": Row(locks, Conditions(fsync_ms=200), STABLE, seconds=12),
    "backlog": Row(backlog, targets=GOODPUT, seconds=20),
    "overload3": Row(partial(overload, 3), targets=GOODPUT | STABLE | RESPONSIVE, seconds=20),
    "overload10": Row(partial(overload, 10), targets=GOODPUT | STABLE | RESPONSIVE, seconds=20),
    "hook": Row(hook_delay, WITH_HOOK, ON_TIME, seconds=10, has_peer=False),
    "regions-snapshot": Row(partial(catch_up, 80), COMPACTED, CATCH_UP | STABLE),
    "regions-log": Row(partial(catch_up, 25), REGIONS, STABLE),
    "zones-one": Row(partial(put_rate, 1), ZONES),
    "zones-many": Row(partial(put_rate, 64), ZONES),
    "zones-latency": Row(latencies, ZONES),
}
