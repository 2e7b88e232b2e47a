"""Leases on a node: their permissions, the timer that expires them, and their metrics."""

from typing import Final

from cluster.core.machine.machine import Machine
from cluster.core.metrics.registry import Sampled, Values
from cluster.core.node.node import Node
from cluster.core.node.plugin import NodePlugin
from cluster.core.node.timers import SLICE, LeaderTimer
from cluster.features.leases import table
from cluster.features.leases.permissions import RULES

_EXPIRY: Final = LeaderTimer(
    "kv.expire_leases",
    table.next_deadline,
    is_steady=False,
    slice=(2 * SLICE,),
    is_clock_stale=table.is_clock_stale,
)
_METRICS: Final = {
    "tremula_leases": Sampled("Leases that have not been revoked or deleted after their expiry."),
    "tremula_leases_total": Sampled(
        "Leases since the cluster was created, by event: granted, revoked or expired.", ("event",)
    ),
    "tremula_leases_overdue_seconds": Sampled(
        "How long the oldest expired lease has been waiting for its deletion."
    ),
}


def _install(node: Node) -> None:
    sample = node.metrics.sample
    sample("tremula_leases", lambda: {(): table.totals(node.machine.connection).stored})
    sample("tremula_leases_total", lambda: _events(node.machine))
    sample("tremula_leases_overdue_seconds", lambda: {(): _overdue_s(node.machine)})


def _events(machine: Machine) -> Values:
    granted, revoked, expired, _ = table.totals(machine.connection)
    return {("granted",): granted, ("revoked",): revoked, ("expired",): expired}


def _overdue_s(machine: Machine) -> float:
    deadline_ms = table.next_deadline(machine.connection)
    return 0 if deadline_ms is None else max(0, machine.elapsed_ms - deadline_ms) / 1000


PLUGIN: Final = NodePlugin(access=RULES, timers=[_EXPIRY], metrics=_METRICS, install=_install)
