"""How long healthy work may wait. docs/concepts/guarantees.md shows this table.

Each allowance is a sum of the product's default timeouts. If a run exceeds one, fix the product.
"""

from typing import Final, NamedTuple

from cluster.core.node.timers import IDLE_POLL_INTERVAL_S
from cluster.core.raft.consensus import RaftTiming
from cluster.features.handlers.slow_nodes import HANDOVER_MEASUREMENTS
from cluster.features.handlers.suspicions import SILENT_NODE_S
from hooks.limits import HookLimits
from tremula.client import ClientOptions
from tremula.jobs.backoff import DEFAULT_DELAYS_MS
from tremula.limits.events import JOB_SILENCE_MS


class Delay(NamedTuple):
    """A timeout that work may have to wait for."""

    name: str
    seconds: float


class Bound(NamedTuple):
    """The longest wait of one kind of work."""

    until: str
    usual_s: float
    delays: tuple[Delay, ...]  # that each failing node can add

    @property
    def failover_s(self) -> float:
        return sum(delay.seconds for delay in self.delays)


ELECTION: Final = Delay("an election with one split vote", 2 * RaftTiming().election_max)
ATTEMPT: Final = Delay("the client's attempt", ClientOptions().attempt_timeout_ms / 1000)
SESSION: Final = Delay("the lost member's session", HookLimits().member_ttl_ms / 1000)
JOB_LEASE: Final = Delay("the queue's lease", 10.0)
SLOW_NODE: Final = Delay("the measurements that find it slow", 1.0 + HANDOVER_MEASUREMENTS)
"""A node that slows down keeps its session for this long, and may then be too slow to leave."""

BOUNDS: Final = {
    "put": Bound("A put is acknowledged", 0.5, (ELECTION, ATTEMPT)),
    "call": Bound("A call returns", 1.0, (ELECTION, ATTEMPT)),
    "event": Bound("An event is handled", 1.0, (ELECTION, ATTEMPT)),
    "timer": Bound("A due timer is handled", 1.0, (ELECTION, ATTEMPT)),
    "job": Bound("A job completes", 1.0, (ELECTION, JOB_LEASE)),
}
LOST_WORKER_DELAYS: Final = {
    "plain": (JOB_LEASE, Delay("the first backoff", DEFAULT_DELAYS_MS[0] / 1000)),
    "overlap": (Delay("its missing heartbeats", JOB_SILENCE_MS / 1000),),
}
"""The delays of a running job whose worker is killed or unplugged, and is not restarted."""
OF_HOOKS: Final = ("call", "event", "timer")
SUSPECTED_S: Final = ELECTION.seconds + SILENT_NODE_S + IDLE_POLL_INTERVAL_S
"""A lost node may have started the events of this period, which wait for SESSION, not ATTEMPT."""
FAILOVER_S: Final = max(bound.usual_s + bound.failover_s for bound in BOUNDS.values())
"""Once a node has been out of service for this long, it may delay no new work."""
