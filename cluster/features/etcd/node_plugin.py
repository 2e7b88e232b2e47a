"""etcd's API on a node: its permissions, its watches, and the process of its port."""

from functools import partial
from typing import Final

from cluster.core.metrics.registry import Sampled
from cluster.core.node.node import Node, Stage
from cluster.core.node.plugin import NodePlugin
from cluster.core.node.timers import LeaderTimer
from cluster.core.server import Server
from cluster.features.etcd import operations as etcd_operations
from cluster.features.etcd.declaration import declare_port
from cluster.features.etcd.permissions import RULES
from cluster.features.etcd.supervisor import EtcdSupervisor
from cluster.features.etcd.watch_stream import ServedWatches

_METRICS: Final = {
    "tremula_etcd_up": Sampled("1 while this node's etcd port is serving. Absent without [etcd]."),
    "tremula_etcd_restarts_total": Sampled("Times the etcd port's process was restarted."),
    "tremula_etcd_faults_total": Sampled("Calls to the etcd port that failed because of a bug."),
}


def _extend_server(server: Server) -> None:
    watches = server.components.add(ServedWatches(server.streams))
    server.dispatcher.waiters["etcd.watches"] = watches
    server.streams.exempt.append(watches.held)
    server.on_applied.insert(0, watches.applied)


def _install(node: Node) -> None:
    port = node.components.add(EtcdSupervisor(node))
    node.supervise(port)
    node.checks.append(node.components[ServedWatches].findings)
    node.replica.on_leader.append(port.update_soon)  # a Put's header has its term
    node.tasks[Stage.HOOKS].append(partial(declare_port, node.config, node.replica, node.client))


PLUGIN: Final = NodePlugin(
    access=RULES,
    timers=[LeaderTimer("etcd.trim", etcd_operations.next_trim, True)],
    metrics=_METRICS,
    extend_server=_extend_server,
    install=_install,
)
