"""Disk space on a node: defragmentation, usage scans, and the check of retention."""

from __future__ import annotations

from functools import partial
from typing import Final

from cluster.node.node import Node
from cluster.node.plugin import NodePlugin
from cluster.space.defrag import Defragmenter
from cluster.space.findings import retention_findings
from cluster.space.scans import Scans


def _install(node: Node) -> None:
    node.components.add(Defragmenter(node.replica, node.disk_space, node.blocking, node.log))
    node.components.add(Scans())
    node.checks.append(partial(retention_findings, node))


PLUGIN: Final = NodePlugin(install=_install)
