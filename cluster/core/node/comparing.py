"""Connect a node's comparisons of stored data to its peers, its checks and its metrics."""

from random import Random

import trio

from cluster.core.members.peering import Peering
from cluster.core.metrics.registry import NodeMetrics
from cluster.core.node.repair_scheduler import RepairScheduler
from cluster.core.node.replica import Replica
from cluster.core.storage.comparison import Comparisons
from cluster.core.storage.damaged_peers import DamagedPeers
from cluster.core.system.blocking import Blocking
from cluster.core.system.findings import Check
from cluster.core.system.logs import NodeLog


def install_comparisons(
    replica: Replica,
    peering: Peering,
    checks: list[Check],
    metrics: NodeMetrics,
    blocking: Blocking,
    random: Random,
    log: NodeLog,
) -> tuple[Comparisons, RepairScheduler]:
    """Return the node's comparisons and its scheduler of repairs, which the caller runs."""
    storage, engine = replica.storage, replica.engine
    assert storage is not None, "the replica is open"
    assert engine is not None, "the replica is open"
    damaged_peers = DamagedPeers()
    comparisons = Comparisons(
        engine.core,
        storage,
        replica.divergence,
        damaged_peers,
        send=peering.transport.send,
        blocking=blocking,
        random=random,
        log=log,
    )
    storage.compare, storage.report_damage = comparisons.compare, comparisons.report_damage
    scheduler = RepairScheduler(engine, comparisons, damaged_peers, peering.transport)
    peering.handlers.update(comparisons.handlers | scheduler.handlers)
    peering.on_link_down = scheduler.link_down
    checks += comparisons.findings, damaged_peers.findings

    def age() -> dict[tuple[str, ...], float]:
        agreed_at = comparisons.agreed_at
        return {} if agreed_at is None else {(): trio.current_time() - agreed_at}

    metrics.sample("tremula_state_check_age_seconds", age)
    # Any repair is over, so this replaces the source that `publish_repairs` has set.
    metrics.sample("tremula_state_damaged", lambda: {(): comparisons.problem is not None})
    return comparisons, scheduler
