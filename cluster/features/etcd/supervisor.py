"""Supervise the process of the etcd port, and keep it informed of the cluster's state.

It is a gateway of its own, so that lease renewals never wait behind the dashboard.
"""

from typing import Any, Final

import trio

from cluster.core.node.gateway import GatewaySupervisor
from cluster.core.node.node import Node
from cluster.features.etcd.view import ClusterReport, EtcdMember

LEADERLESS_ELECTIONS: Final = 3
"""As in etcd, streams that require a leader end after this many election timeouts without one."""
_NOT_ENABLED: Final = "the etcd API is not enabled yet: all members must run this version"


class EtcdSupervisor(GatewaySupervisor):
    """The supervisor of the etcd port's process."""

    section = "etcd"
    title = "etcd port"
    page = ""
    poll_interval_s = 0.2

    def __init__(self, node: Node) -> None:
        ports, addresses = node.ports, node.peering.client_addresses
        super().__init__(node.config, ports.environment, node.log, ports.spawn, addresses)
        self._settings = node.config.etcd_port
        self._node = node
        self._leader_seen_at: float | None = None

    def _updates(self) -> list[Any]:
        node, now = self._node, trio.current_time()
        core, machine = node.core, node.machine
        assert core is not None, "it runs only on a node that belongs to a cluster"
        if core.leader is not None or self._leader_seen_at is None:
            self._leader_seen_at = now
        leaderless_s = LEADERLESS_ELECTIONS * node.config.raft.election_timeout_max_ms / 1000
        is_enabled = machine.history_bounds is not None
        query = "SELECT node, url FROM etcd_members"
        urls = dict(machine.connection.execute(query)) if is_enabled else {}
        report = ClusterReport(
            node.cluster_id or "", node.uid, core.term, core.leader,
            is_leaderless=now - self._leader_seen_at > leaderless_s,
            problem=node.readiness_problem() or (None if is_enabled else _NOT_ENABLED),
            members=[EtcdMember._make((*each, urls.get(each[0]))) for each in machine.members],
            full_disks=list(node.disk_space.full), alarms=list(machine.alarms),
        )  # fmt: skip
        return [report, *super()._updates()]
