"""Declare to the cluster whether this node has the etcd port, which enables the key history."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from cluster.features.etcd.operations import declaration_of
from tremula.values.rejection import Rejection

if TYPE_CHECKING:
    from cluster.core.config import NodeConfig
    from cluster.core.node.local_client import LocalClient
    from cluster.core.node.replica import Replica

BACKOFF_S: Final = 0.05
REJECTED_BACKOFF_S: Final = 1.0  # until this node is a member


async def declare_port(config: NodeConfig, replica: Replica, client: LocalClient) -> None:
    """Return once the cluster knows the node's configuration."""
    port, section = config.etcd_port, config.etcd
    wanted = port and section and (port.url, section.history_max_age_ms, section.history_max_bytes)
    if not wanted and not declaration_of(replica.machine.connection, replica.name):
        return
    while True:
        result = await client.propose("etcd.declare", (replica.name, *(wanted or [None])))
        if isinstance(result, bool):
            return
        await trio.sleep(REJECTED_BACKOFF_S if isinstance(result, Rejection) else BACKOFF_S)
