"""The interface that backups need from their node."""

from __future__ import annotations

from typing import Protocol

from cluster.config import NodeConfig
from cluster.logs import NodeLog
from cluster.server.node import ServedNode
from cluster.storage.datadir import DataDir
from cluster.storage.disk_space import DiskSpace
from cluster.storage.storage import Storage


class BackupNode(ServedNode, Protocol):
    """A node that serves."""

    config: NodeConfig
    log: NodeLog
    directory: DataDir
    disk_space: DiskSpace

    @property
    def storage(self) -> Storage | None: ...

    def readiness_problem(self) -> str | None: ...
