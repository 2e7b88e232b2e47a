"""The benchmark workloads and the requests that they generate.

A `BenchPlan` describes one measurement of `cluster bench`, and a *suite* is a list of plans.
`Requests` generates a plan's requests as `(name, arguments)`, in the form of the wire protocol:

- `put [key, value, ttl_ms, expected_revision]`
- `publish [topic, key, payload, content_type, headers]`
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import chain, cycle, repeat
from random import Random
from typing import Any, Final

from tremula.protocol import LINEARIZABLE, LOCAL

PREFIX: Final = "bench/"
TOPIC: Final = "bench.events"
MARK_BYTES: Final = 8
"""The length of the value prefix that tells a reader which write an event came from."""
RANDOM_KEYS_PER_DRAW: Final = 256
"""The number of random keys generated at a time, which takes about 20 us."""
CONSUMED: Final = "bench.consumed"
CONSUMED_KEYS: Final = 512
CONSUMED_BATCH: Final = 500
CONSUME: Final = ("partitioned", "competing")
"""The workloads in which the connections consume a backlog as members of a group."""
READ: Final = ("watch", "deliver")
"""The workloads that measure the latency from a write to a reader of its event."""
HANDLED: Final = "bench.hooks"
HANDLE, REACT = "handle", "react"
"""The workloads of `cluster bench hooks`, which use the handler in `cluster.bench.hook`."""
SEND: Final = "send"
"""The workload of `cluster bench webhooks`, which uses the webhook in configs/bench-hooks.toml."""
SENT: Final = "bench.webhooks"
REACT_RATE: Final = 20.0
"""Events per second, low enough for the cluster to be idle when each arrives."""
SUBMIT, WORK, BOTH, START = JOBS = "submit", "work", "jobs", "start"
"""The workloads of `cluster bench jobs`."""
START_RATE: Final = 20.0
"""Jobs per second, low enough for the cluster to be idle when each arrives."""
RATE_DEFAULT: Final = 200.0
"""The default writes per second of the latency workloads."""

Request = tuple[str, list[Any]]


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchPlan:
    """The parameters of one measurement: workload, concurrency and duration."""

    workload: str = "put"
    connections: int = 1
    depth: int = 1  # requests in flight on each connection (closed loop)
    batch: int = 1  # operations in one request
    rate: float | None = None  # requests per second over all connections (open loop)
    value_bytes: int = 100
    keys: int = 10_000
    local: bool = False
    in_turn: bool = False  # use keys sequentially instead of at random
    events: int = 30_000  # events or jobs to process
    warm_up_s: float = 1.0
    seconds: float = 5.0

    @property
    def name(self) -> str:
        """A short description for the table."""
        if self.workload == HANDLE:
            return f"handle {self.events:,} events"
        if self.workload in _JOB_NAMES:
            return _JOB_NAMES[self.workload].format(self)
        parts = [self.workload]
        if self.batch > 1:
            parts.append(f"x{self.batch}")
        if self.local:
            parts.append("local")
        if self.workload in CONSUME:
            return f"consume {self.workload} by {self.connections} members"
        if self.rate:
            parts.append(f"at {self.rate:g}/s")
        else:
            parts.append(f"{self.connections * self.depth} in flight")
        parts.append(f"on {self.connections} connection{'s' if self.connections > 1 else ''}")
        return " ".join(parts)


# The default suite: the figures that a new user wants first, and those that we compare with etcd.
SUITE: Final = (
    BenchPlan(workload="put"),
    BenchPlan(workload="put", depth=64),
    BenchPlan(workload="put", depth=8, connections=8),
    BenchPlan(workload="put", batch=100, depth=16),
    BenchPlan(workload="get"),
    BenchPlan(workload="get", depth=64),
    BenchPlan(workload="publish", depth=64),
    BenchPlan(workload="publish", batch=100, depth=16),
    BenchPlan(workload="watch", rate=RATE_DEFAULT),
    BenchPlan(workload="deliver", rate=RATE_DEFAULT),
    BenchPlan(workload="partitioned", connections=3),
    BenchPlan(workload="competing", connections=3),
)


_JOB_NAMES: Final = {
    SUBMIT: "submit {0.events:,} jobs",
    WORK: "claim and complete {0.events:,} jobs",
    BOTH: "both at once, {0.events:,} jobs",
    START: "from submitting a job to its start",
}
JOB_SUITE: Final = tuple(BenchPlan(workload=workload) for workload in JOBS)
HOOK_SUITE: Final = (BenchPlan(workload=HANDLE), BenchPlan(workload=REACT, rate=REACT_RATE))
WEBHOOK_SUITE: Final = (BenchPlan(workload=SEND, rate=REACT_RATE),)


@dataclass(slots=True)
class Requests:
    """Generates a plan's requests from precomputed keys and values, to minimize client overhead."""

    plan: BenchPlan
    random: Random
    keys: list[str] = field(init=False)
    value: bytes = field(init=False)

    def __post_init__(self) -> None:
        self.keys = [f"{PREFIX}{number:08d}" for number in range(self.plan.keys)]
        self.value = self.random.randbytes(self.plan.value_bytes)

    def request_factory(self) -> Callable[[], Request]:
        """Return a function that builds the next request. Hot path."""
        return _REQUEST_FACTORIES[self.plan.workload](self)

    def marked_write_factory(self) -> Callable[[bytes, int], Request]:
        """Return a function that builds write number n, with a mark at the start of its value."""
        rest, keys = self.value[MARK_BYTES:], self.keys
        if self.plan.workload == "watch":
            return lambda mark, n: ("put", [keys[n % len(keys)], mark + rest, None, None])
        return lambda mark, n: ("publish", [TOPIC, None, mark + rest, None, None])

    def preload(self) -> list[Request]:
        """Return the requests that populate the store before the measurement."""
        if self.plan.workload in CONSUME:
            return self._events(CONSUMED)
        if self.plan.workload == HANDLE:
            return self._events(HANDLED)
        if self.plan.workload != "get":
            return []
        puts = [["put", key, self.value, None, None] for key in self.keys]
        return [("batch", [puts[first : first + 500]]) for first in range(0, len(puts), 500)]

    def _events(self, topic: str) -> list[Request]:
        """Return batches of events, spread over enough keys for each group member to get a
        share."""
        events = [
            [topic, f"k{number % CONSUMED_KEYS}", self.value, None, None]
            for number in range(self.plan.events)
        ]
        starts = range(0, len(events), CONSUMED_BATCH)
        return [("publish_batch", [events[at : at + CONSUMED_BATCH]]) for at in starts]


def _put(requests: Requests) -> Callable[[], Request]:
    choose, value = _chooser(requests), requests.value
    batch = requests.plan.batch
    if batch == 1:
        return lambda: ("put", [choose(), value, None, None])
    return lambda: ("batch", [[["put", choose(), value, None, None] for _ in range(batch)]])


def _get(requests: Requests) -> Callable[[], Request]:
    choose = _chooser(requests)
    level = LOCAL if requests.plan.local else LINEARIZABLE
    return lambda: ("get", [choose(), level])


def _publish(requests: Requests) -> Callable[[], Request]:
    value, batch = requests.value, requests.plan.batch
    if batch == 1:
        return lambda: ("publish", [TOPIC, None, value, None, None])
    events = [[TOPIC, None, value, None, None]] * batch
    return lambda: ("publish_batch", [events])


def _chooser(requests: Requests) -> Callable[[], str]:
    """Return a key generator. Random keys are uniform and drawn in bulk, which halves the cost."""
    keys, choices = requests.keys, requests.random.choices
    if requests.plan.in_turn:
        return cycle(keys).__next__
    return chain.from_iterable(choices(keys, k=RANDOM_KEYS_PER_DRAW) for _ in repeat(None)).__next__


_REQUEST_FACTORIES: Final = {
    "put": _put,
    "get": _get,
    "publish": _publish,
    "watch": _put,
    "deliver": _publish,
}
WORKLOADS: Final = (*_REQUEST_FACTORIES, *CONSUME, HANDLE, REACT, SEND, *JOBS)
