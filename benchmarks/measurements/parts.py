"""The parts of a run: the benchmarks behind each table of docs/reference/measurements.md."""

import re
from typing import NamedTuple

_SIZES = re.compile(r"\{([^{}|]*)\|([^{}|]*)\}")


class Part(NamedTuple):
    """Each command is the arguments of `./dev bench`.

    In a command, `{A|B}` is A in a real run and B in a smoke test, and PYTHON is the peers' Python.
    """

    seconds: int  # an estimate for two idle cores
    peers: list[str]
    templates: list[str]

    def commands(self, is_smoke_test: bool) -> list[str]:
        size = r"\2" if is_smoke_test else r"\1"
        return [" ".join(_SIZES.sub(size, each).split()) for each in self.templates]


ROUNDS = "--rounds {3|1}"
TIMED = f"{ROUNDS} --seconds {{1|0.3}}"
RESTATE = ["Restate", "restate-sdk"]
FAILURES = (
    "--only kill-leader --only kill-worker --only kill-worker-overlap"
    " {--only stop-leader --only deploy|}"
)

PARTS = {
    "orders": Part(85, ["PostgreSQL"], ["orders --rounds {5|1}", f"orders --only zones {ROUNDS}"]),
    "restate": Part(55, RESTATE, [f"totals --python PYTHON --events {{4000|200}} {ROUNDS}"]),
    "failures": Part(
        370,
        RESTATE,
        [
            f"continuity --server restate-server --python PYTHON {FAILURES} {ROUNDS}",
            f"lost-workers --only overlap {ROUNDS}",
        ],
    ),
    "hooks": Part(45, [], [f"hooks --only rates --events-percent {{50|2}} {ROUNDS}"]),
    "latency": Part(20, [], ["latency --main-paths --rounds {9|1}"]),
    "rules": Part(40, [], [f"veto {ROUNDS} --seconds 0.5", "first-pass --keys {20000|1000}"]),
    "jobs": Part(
        60,
        ["Celery", "RQ", "Redis", "procrastinate", "PostgreSQL"],
        [f"workers --python PYTHON --jobs {{10000|500}} {ROUNDS}"],
    ),
    "workflows": Part(
        70,
        ["DBOS", "PostgreSQL", "Temporal", "temporalio", "Celery", "Redis"],
        [
            "workflows --python PYTHON --only steps alone children"
            f" --seconds {{2|0.3}} --children {{1000|100}} {ROUNDS}"
        ],
    ),
    "finished-runs": Part(60, [], [f"kept-runs --runs {{100000|400}} {ROUNDS}"]),
    "etcd": Part(100, ["etcd"], [f"compare {TIMED} --failovers {{3|1}}"]),
    "etcd-port": Part(55, ["etcd"], [f"etcd-port {TIMED}"]),
    "http": Part(35, ["etcd"], [f"http {TIMED}"]),
    "leases": Part(125, ["etcd"], ["leases --seconds {2|0.5} {|--leases 200 --connections 4}"]),
    "backup": Part(60, ["etcd"], [f"backup --keys {{200000|2000}} {ROUNDS} --seconds {{2|0.5}}"]),
    "conditions": Part(
        95,
        ["etcd"],
        ["conditions --only {zones fsync10-many|zones-latency} regions-snapshot --seconds {2|0.5}"],
    ),
    "overload": Part(70, ["etcd"], ["conditions --only overload3 {|--seconds 2}"]),
    "nats": Part(110, ["NATS"], [f"compare --peer nats {TIMED}"]),
    "clients": Part(
        35,
        ["etcd", "etcd-sdk-python", "NATS", "nats-py", "Celery", "Redis"],
        ["clients etcd nats celery --python PYTHON --rounds {5|1} --seconds 0.25"],
    ),
    "outbox": Part(
        25, ["PostgreSQL"], [f"outbox --rows {{30000|2000}} --backlog {{100000|2000}} {ROUNDS}"]
    ),
    "viewers": Part(75, [], ["viewers --viewers {2000|100} --deliveries {20000|5000}"]),
    "live-output": Part(60, [], [f"live-output --agents {{200|10}} --seconds {{3|1}} {ROUNDS}"]),
}
