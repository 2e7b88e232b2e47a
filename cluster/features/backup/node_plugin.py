"""Backups on a node: their task, status, metrics and check."""

from typing import Final

from cluster.core.metrics.registry import Sampled
from cluster.core.node.node import Node, Stage
from cluster.core.node.plugin import NodePlugin
from cluster.features.backup.records import BackupRecords
from cluster.features.backup.service import Backups

_METRICS: Final = {
    "tremula_backup_age_seconds": Sampled(
        "Age of the newest backup through this node, scheduled or not. Absent before the first."
    ),
    "tremula_backup_interval_seconds": Sampled(
        "Time between scheduled backups. Absent without [backup]."
    ),
    "tremula_backup_failures_total": Sampled("Backups that failed, or that a client abandoned."),
}


def _install(node: Node) -> None:
    assert node.engine is not None, "the node has a state"
    records = BackupRecords(node.raft_log, node.engine.wake, node.log)
    backups = node.components.add(Backups(node, records))
    backups.publish_metrics(node.metrics)
    node.tasks[Stage.HOOKS].append(backups.run)
    node.status_fields["backup"] = backups.status
    node.checks.extend((backups.findings, backups.file_findings))


PLUGIN: Final = NodePlugin(metrics=_METRICS, install=_install)
