"""Where a node's sampled metrics come from: its parts, asked at each scrape."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from cluster.net.network import Listener
from cluster.node.metrics.groups import publish_group_metrics
from cluster.node.metrics.handlers import publish_handler_metrics
from cluster.node.metrics.registry import NodeMetrics
from cluster.server.server import LIMIT
from cluster.version import VERSION
from hooks.execution.runtime import HookRuntime
from pubsub import log, retention
from pubsub.publishing import replies

if TYPE_CHECKING:
    from cluster.node.node import Node

Values = dict[tuple[str, ...], float]

_PORT_EVENTS = ("timeouts", "violations", "stalls", "faults")


def publish_strangers(metrics: NodeMetrics, listeners: Mapping[str, Listener]) -> None:
    """Count whom the ports themselves turned away: above their bound, or in the TLS handshake."""
    for port, listener in listeners.items():
        metrics.strangers_from(port, lambda one=listener: _refused(one))  # type: ignore[misc]


def publish_metrics(node: Node, hooks: HookRuntime) -> None:
    """Name a source for each metric that this node can tell."""
    core, server = node.core, node.server
    assert core is not None, "a node publishes what it is composed of"
    assert server is not None, "a node publishes what it is composed of"
    index = node.index
    assert index is not None, "a node publishes what it is composed of"
    sample = node.metrics.sample
    sample("tremula_build_info", lambda: {(VERSION,): 1})
    sample("tremula_raft_term", lambda: {(): core.term})
    sample("tremula_raft_is_leader", lambda: {(): core.is_leader})
    sample("tremula_raft_is_voter", lambda: {(): node.name in core.members.voters})
    sample("tremula_raft_commit_index", lambda: {(): core.commit_index})
    sample("tremula_raft_applied_index", lambda: {(): core.applied_index})
    sample("tremula_raft_log_entries", lambda: {(): len(core.log)})
    sample("tremula_raft_log_bytes", lambda: {(): core.log.kept_bytes})
    sample("tremula_raft_leader_changes_total", lambda: {(): max(node.leader_changes - 1, 0)})
    sample("tremula_raft_peer_connected", lambda: _peers_connected(node))
    sample(
        "tremula_raft_peer_lag_entries",
        lambda: {(n,): core.log.last.index - p.match for n, p in core.progress().items()},
    )
    sample("tremula_operations_total", lambda: _operations(node))
    sample("tremula_duplicates_total", lambda: {(): node.machine.duplicates})
    sample("tremula_sessions", lambda: {(): node.machine.sessions_count})
    sample("tremula_revision", lambda: {(): node.machine.revision})
    sample("tremula_requests_waiting", lambda: {(): replies.totals(node.machine.connection)[0]})
    sample("tremula_replies_bytes", lambda: {(): replies.totals(node.machine.connection)[1]})
    sample("tremula_state_bytes", lambda: {(): node.directory.state_path.stat().st_size})
    room = node.room
    sample("tremula_state_free_bytes", lambda: {(): room.reusable_bytes})
    sample("tremula_disk_free_bytes", lambda: {(): room.disk.free_bytes})
    sample("tremula_disk_reserve_bytes", lambda: {(): room.reserve_bytes})
    sample("tremula_disk_refuses_writes", lambda: {(): bool(room.full)})
    _publish_gateway(node)
    sample("tremula_log_first_revision", lambda: {(): log.first_revision(node.machine.connection)})
    sample(
        "tremula_log_lost_groups",
        lambda: {(): len(retention.told_losers(node.machine.connection))},
    )
    sample("tremula_log_subscriptions", lambda: {(): len(server.streams.active)})
    sample("tremula_log_events_delivered_total", lambda: {(): server.streams.events_delivered})
    sample("tremula_event_index_lag_events", lambda: {(): index.lag})
    sample("tremula_event_index_rebuilds_total", lambda: {(): index.rebuilds})
    sample("tremula_connections", lambda: {("client",): len(server.connections)})
    counts = server.counts
    sample("tremula_kv_reads_total", lambda: _counted(counts, "reads_"))
    sample(
        "tremula_client_port_total",
        lambda: {(event,): counts.get(event, 0) for event in _PORT_EVENTS},
    )
    sample("tremula_limit_hits_total", lambda: _counted(counts, LIMIT))
    node.metrics.strangers_from(
        "client",
        lambda: {reason: int(n) for (reason,), n in _counted(counts, "stranger_").items()},
    )
    sample("tremula_raft_snapshots_total", lambda: _snapshots(node))
    ends_at = node.credentials.ends_at
    sample(
        "tremula_certificate_ends_seconds",
        lambda: {} if ends_at is None else {(): ends_at.timestamp()},
    )
    sample("tremula_digest_mismatches_total", lambda: {(): node.divergence.mismatches})
    sample(
        "tremula_digest_peer_mismatches_total",
        lambda: {(peer,): count for peer, count in node.divergence.mismatches_with.items()},
    )
    publish_handler_metrics(node, hooks)
    publish_group_metrics(node)


def _counted(counts: Mapping[str, int], prefix: str) -> Values:
    """The counters of one family, by what follows the prefix of their names."""
    return {
        (name.removeprefix(prefix),): count
        for name, count in counts.items()
        if name.startswith(prefix)
    }


def _refused(listener: Listener) -> dict[str, int]:
    return {"handshake": listener.refused_handshake, "connections_max": listener.refused_full}


def _snapshots(node: Node) -> Values:
    assert node.engine is not None, "metrics are published once the node is composed"
    snapshots = node.engine.snapshots
    return {("sent",): snapshots.sent, ("installed",): snapshots.installed}


def _publish_gateway(node: Node) -> None:
    sample = node.metrics.sample
    sample("tremula_gateway_up", lambda: _of_gateway(node, node.gateway.is_up))
    sample("tremula_gateway_restarts_total", lambda: _of_gateway(node, node.gateway.restarts))
    sample("tremula_gateway_faults_total", lambda: _of_gateway(node, node.gateway.faults))


def _of_gateway(node: Node, value: float) -> Values:
    return {} if node.config.gateway is None else {(): value}


def _peers_connected(node: Node) -> Values:
    names = [row[0] for row in node.machine.members if row[0] != node.name]
    return {(name,): node.transport.is_up(name) for name in names}


def _operations(node: Node) -> Values:
    return {
        (name, outcome): count
        for name, counts in node.machine.operations.items()
        for outcome, count in zip(("done", "rejected"), counts, strict=True)
    }
