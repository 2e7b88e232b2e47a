"""A scripted cluster in which one peer needs a snapshot to catch up."""

from cluster.core.raft.core import Bounds
from tests.cluster.core.raft.ensemble import Ensemble

KEYS = 12
BOUNDS = Bounds(snapshot_chunk_bytes=40)


def with_lagging_peer(name: str = "c") -> Ensemble:
    """Return a cluster whose leader `a` has compacted entries that the reconnected `name` needs."""
    nodes = Ensemble(bounds=BOUNDS)
    nodes.elect("a")
    nodes.isolate(name)
    for number in range(KEYS):
        nodes.propose("a", f"key-{number}")
        nodes.settle()
    compact(nodes, "a")
    for other in "ab":
        nodes.join(other, name)
    nodes.traffic.clear()
    return nodes


def compact(nodes: Ensemble, name: str) -> None:
    log = nodes.core(name).log
    log.compact(nodes.states[name].checkpoint())
    nodes.step(name)


def caught_up(nodes: Ensemble, name: str) -> bool:
    return nodes.core(name).applied_index == nodes.core("a").applied_index
