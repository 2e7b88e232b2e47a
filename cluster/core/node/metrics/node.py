"""Connect the sampled metrics to the node's components, which are read at each scrape."""

from collections.abc import Callable, Mapping
from functools import partial

import apsw

from cluster.core.metrics.registry import NodeMetrics, Values
from cluster.core.net.network import Listener
from cluster.core.node.gateway import GatewaySupervisor
from cluster.core.node.repair import Repair
from cluster.core.node.replica import Replica
from cluster.core.raft.transport import Transport
from cluster.core.security.credentials import Credentials
from cluster.core.server import Server
from cluster.core.server.counters import LIMIT
from cluster.core.storage.disk_space import DiskSpace
from pubsub import log, retention_rules
from pubsub.publishing import replies
from tremula.errors import WRITE_QUEUE
from tremula.version import VERSION

_PORT_EVENTS = ("timeouts", "violations", "stalls", "faults")


def publish_refused_connections(metrics: NodeMetrics, port: str, listener: Listener) -> None:
    """Count the connections that a listener refused: above its limit, or in the TLS handshake."""
    metrics.add_refusal_source(
        port,
        lambda: {"handshake": listener.refused_handshake, "connections_max": listener.refused_full},
    )


def publish_raft(metrics: NodeMetrics, replica: Replica, transport: Transport) -> None:
    assert replica.engine is not None, "metrics are published after the replica is opened"
    engine, core, divergence = replica.engine, replica.engine.core, replica.divergence
    sample = metrics.sample
    sample("tremula_raft_term", lambda: {(): core.term})
    sample("tremula_raft_is_leader", lambda: {(): core.is_leader})
    sample("tremula_raft_is_voter", lambda: {(): replica.name in core.members.voters})
    sample("tremula_raft_commit_index", lambda: {(): core.commit_index})
    sample("tremula_raft_applied_index", lambda: {(): core.applied_index})
    sample("tremula_raft_log_entries", lambda: {(): len(core.log)})
    sample("tremula_raft_log_bytes", lambda: {(): core.log.kept_bytes})
    sample("tremula_raft_leader_changes_total", lambda: {(): max(replica.leader_changes - 1, 0)})
    sample("tremula_raft_peer_connected", lambda: _peers_connected(replica, transport))
    sample(
        "tremula_raft_peer_lag_entries",
        lambda: {(n,): core.log.last.index - p.match for n, p in core.progress().items()},
    )
    sample(
        "tremula_raft_snapshots_total",
        lambda: {("sent",): engine.snapshots.sent, ("installed",): engine.snapshots.installed},
    )
    sample("tremula_digest_mismatches_total", lambda: {(): divergence.mismatches})
    sample("tremula_digest_peer_mismatches_total", lambda: _peer_mismatches(replica))


def publish_repairs(metrics: NodeMetrics, repair: Repair) -> None:
    metrics.sample("tremula_state_damaged", lambda: {(): repair.damage is not None})
    metrics.sample("tremula_state_recent_repairs", lambda: {(): len(repair.recent())})


def publish_state(metrics: NodeMetrics, replica: Replica, disk_space: DiskSpace) -> None:
    index, sample = replica.index, metrics.sample
    assert index is not None, "metrics are published after the replica is opened"

    def query(value: Callable[[apsw.Connection], float]) -> Callable[[], Values]:
        return lambda: {(): value(replica.machine.connection)}

    sample("tremula_operations_total", lambda: _operations(replica))
    sample("tremula_duplicates_total", lambda: {(): replica.machine.duplicates})
    sample("tremula_sessions", lambda: {(): replica.machine.sessions_count})
    sample("tremula_revision", lambda: {(): replica.machine.revision})
    sample("tremula_requests_waiting", query(lambda state: replies.totals(state)[0]))
    sample("tremula_replies_bytes", query(lambda state: replies.totals(state)[1]))
    sample("tremula_log_first_revision", query(log.first_revision))
    sample(
        "tremula_log_lost_groups",
        query(lambda state: len(retention_rules.reported_lagging_groups(state))),
    )
    sample("tremula_state_bytes", lambda: {(): replica.directory.state_path.stat().st_size})
    sample("tremula_state_free_bytes", lambda: {(): disk_space.reusable_bytes})
    sample(
        "tremula_checkpoint_blocked_seconds",
        lambda: {(each.path.name,): each.blocked_s for each in replica.checkpoint_monitors()},
    )
    sample("tremula_disk_free_bytes", lambda: {(): disk_space.disk.free_bytes})
    sample("tremula_disk_reserve_bytes", lambda: {(): disk_space.reserve_bytes})
    sample("tremula_disk_refuses_writes", lambda: {(): bool(disk_space.growth_refusal())})
    sample("tremula_event_index_lag_events", lambda: {(): index.lag})
    sample("tremula_event_index_rebuilds_total", lambda: {(): index.rebuilds})


def publish_client_port(metrics: NodeMetrics, server: Server) -> None:
    streams, counts, sample = server.streams, server.counts, metrics.sample
    sample("tremula_log_subscriptions", lambda: {(): len(streams.active)})
    sample("tremula_log_events_delivered_total", lambda: {(): streams.events_delivered})
    sample("tremula_connections", lambda: {("client",): len(server.connections)})
    sample("tremula_kv_reads_total", lambda: _counted(counts, "reads_"))
    sample(
        "tremula_client_port_total",
        lambda: {(event,): counts.get(event, 0) for event in _PORT_EVENTS},
    )
    # An alert takes the rate of the write queue's hits, and a rate ignores a series' first sample.
    sample("tremula_limit_hits_total", lambda: {(WRITE_QUEUE,): 0, **_counted(counts, LIMIT)})
    metrics.add_refusal_source(
        "client",
        lambda: {reason: int(n) for (reason,), n in _counted(counts, "stranger_").items()},
    )


def publish_gateway(metrics: NodeMetrics, gateway: GatewaySupervisor) -> None:
    """The metrics of a gateway that is not configured have no samples."""

    def sample(attribute: str) -> dict[tuple[str, ...], float]:
        return {(): getattr(gateway, attribute)} if gateway.status() else {}

    attributes = {"up": "is_up", "restarts_total": "restarts", "faults_total": "faults"}
    for name, attribute in attributes.items():
        metrics.sample(f"tremula_{gateway.section}_{name}", partial(sample, attribute))


def publish_identity(metrics: NodeMetrics, credentials: Credentials) -> None:
    metrics.sample("tremula_build_info", lambda: {(VERSION,): 1})
    metrics.sample(
        "tremula_certificate_ends_seconds",
        lambda: {(): at.timestamp()} if (at := credentials.expires_at) else {},
    )
    metrics.sample(
        "tremula_certificate_reload_failing",
        lambda: {(): files.problem is not None} if (files := credentials.files) else {},
    )


def _counted(counts: Mapping[str, int], prefix: str) -> Values:
    """Return the counters whose names start with `prefix`, by the rest of the name."""
    return {
        (name.removeprefix(prefix),): count
        for name, count in counts.items()
        if name.startswith(prefix)
    }


def _peers(replica: Replica) -> list[str]:
    return [name for name, *_ in replica.machine.members if name != replica.name]


def _peers_connected(replica: Replica, transport: Transport) -> Values:
    return {(name,): transport.is_up(name) for name in _peers(replica)}


def _peer_mismatches(replica: Replica) -> Values:
    """Each peer has a series from the start, so that its first mismatch is an increase."""
    counts = replica.divergence.mismatches_with
    return {(name,): counts[name] for name in (*_peers(replica), *counts)}


def _operations(replica: Replica) -> Values:
    return {
        (name, outcome): count
        for name, counts in replica.machine.operations.items()
        for outcome, count in zip(("done", "rejected"), counts, strict=True)
    }
