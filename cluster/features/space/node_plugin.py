"""Disk space on a node: defragmentation, usage scans, and the checks of growth."""

from functools import partial
from typing import Final

from cluster.core.metrics.registry import Sampled
from cluster.core.node.node import Node
from cluster.core.node.plugin import NodePlugin
from cluster.features.space.defrag import Defragmenter
from cluster.features.space.findings import retention_findings
from cluster.features.space.scans import Scans
from cluster.features.space.state_size import StateSize

_METRICS: Final = {
    "tremula_state_part_bytes": Sampled(
        "Estimated bytes of a part of state.db with its indexes, as `cluster usage` names them."
        " Absent in the first scrape, and up to ten minutes old.",
        ("part",),
    ),
}


def _install(node: Node) -> None:
    node.components.add(Defragmenter(node.replica, node.disk_space, node.blocking, node.log))
    node.components.add(Scans())
    node.checks.append(partial(retention_findings, node))
    size = StateSize(node)
    node.disk_space.on_poll.append(size.poll)
    node.checks.append(size.findings)
    node.metrics.sample("tremula_state_part_bytes", size.sample)


PLUGIN: Final = NodePlugin(metrics=_METRICS, install=_install)
