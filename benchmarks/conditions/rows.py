"""The rows of the comparison: a measurement, its conditions and Tremula's targets."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from benchmarks.conditions.measurements import (
    Figures,
    backlog,
    catch_up,
    hook_beside_bulk_load,
    latencies,
    locks,
    overload,
    put_rate,
    settled_hook,
)
from benchmarks.conditions.systems import Conditions, System
from benchmarks.peers.targets import Target, at_least, at_most


@dataclass(frozen=True, slots=True)
class Row:
    label: str
    measure: Callable[[System, float], Awaitable[Figures]]
    conditions: Conditions = field(default_factory=Conditions)
    targets: Mapping[str, Target] = field(default_factory=dict)  # by figure
    ratios: Mapping[str, Target] = field(default_factory=dict)  # targets relative to etcd
    seconds: float = 3
    has_peer: bool = True


ZONES = Conditions(fsync_ms=2, round_trip_ms=2)
REGIONS = Conditions(round_trip_ms=60)
# By default, etcd keeps 100,000 entries of any size, and would send those.
COMPACTED = replace(REGIONS, etcd_environment=("ETCD_SNAPSHOT_COUNT=1000",))
WITH_HOOK = Conditions(settings='[hooks]\nmodules = ["benchmarks.conditions.hook"]\n')
SLOW_FOLLOWER = replace(WITH_HOOK, follower_fsync_ms=1_000)

ONE_CLIENT = {"puts (/s)": at_least(0.9)}
MANY_CLIENTS = {"puts (/s)": at_least(1)}
STABLE = {"locks lost": at_most(0), "elections": at_most(0)}
GOODPUT = {"successful batches (of capacity)": at_least(0.8)}
RESPONSIVE = {"another client's puts, p99 (ms)": at_most(1_000), "recovery (s)": at_most(5)}
CATCH_UP = {"catch-up (s)": at_least(0.5)}
ON_TIME = {"longest delay (s)": at_most(1)}

ROWS = {
    "fsync2-one": Row(
        "2 ms per fsync, one client",
        partial(put_rate, 1),
        Conditions(fsync_ms=2),
        ratios=ONE_CLIENT,
    ),
    "fsync2-many": Row(
        "2 ms per fsync, 64 clients",
        partial(put_rate, 64),
        Conditions(fsync_ms=2),
        ratios=MANY_CLIENTS,
    ),
    "fsync10-one": Row(
        "10 ms per fsync, one client",
        partial(put_rate, 1),
        Conditions(fsync_ms=10),
        ratios=ONE_CLIENT,
    ),
    "fsync10-many": Row(
        "10 ms per fsync, 64 clients",
        partial(put_rate, 64),
        Conditions(fsync_ms=10),
        ratios=MANY_CLIENTS,
    ),
    "fsync10-latency": Row("10 ms per fsync, at 100/s", latencies, Conditions(fsync_ms=10)),
    "locks": Row("200 ms per fsync", locks, Conditions(fsync_ms=200), STABLE, seconds=12),
    "backlog": Row("5 s of work in flight", backlog, targets=GOODPUT, seconds=16),
    "overload3": Row(
        "3 times the capacity",
        partial(overload, 3),
        targets=GOODPUT | STABLE | RESPONSIVE,
        seconds=16,
    ),
    "overload10": Row(
        "10 times the capacity",
        partial(overload, 10),
        targets=GOODPUT | STABLE | RESPONSIVE,
        seconds=16,
    ),
    "hook": Row(
        "a hook beside a bulk load",
        hook_beside_bulk_load,
        WITH_HOOK,
        ON_TIME,
        seconds=10,
        has_peer=False,
    ),
    "slow-follower": Row(
        "a hook beside a slow follower",
        settled_hook,
        SLOW_FOLLOWER,
        ON_TIME,
        seconds=30,
        has_peer=False,
    ),
    "regions-snapshot": Row(
        "a snapshot of 80 MB across regions",
        partial(catch_up, 80),
        COMPACTED,
        STABLE,
        ratios=CATCH_UP,
    ),
    "regions-log": Row("a log of 25 MB across regions", partial(catch_up, 25), REGIONS, STABLE),
    "zones-one": Row("zones, one client", partial(put_rate, 1), ZONES),
    "zones-many": Row("zones, 64 clients", partial(put_rate, 64), ZONES),
    "zones-latency": Row("zones, at 100/s", latencies, ZONES),
}
