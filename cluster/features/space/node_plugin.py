"""Disk space on a node: defragmentation, usage scans, and the check of retention."""

from __future__ import annotations

from functools import partial
from typing import Final

from cluster.core.node.node import Node
from cluster.core.node.plugin import NodePlugin
from cluster.features.space.defrag import Defragmenter
from cluster.features.space.findings import retention_findings
from cluster.features.space.scans import Scans


def _install(node: Node) -> None:
    node.components.add(Defragmenter(node.replica, node.disk_space, node.blocking, node.log))
    node.components.add(Scans())
    node.checks.append(partial(retention_findings, node))


PLUGIN: Final = NodePlugin(install=_install)
