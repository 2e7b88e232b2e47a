"""Propose the `[initial]` settings to a new cluster, before this node opens its client port."""

from typing import Final

import trio

from cluster.core.config import NodeConfig
from cluster.core.machine.initial_settings import OPERATION, is_new
from cluster.core.node.local_client import LocalClient
from cluster.core.node.replica import Replica
from cluster.core.system.logs import NodeLog

BACKOFF_S: Final = 0.05
WARN_AFTER_S: Final = 10.0


def has_initial_settings(config: NodeConfig) -> bool:
    """Return whether the node would propose settings to a new cluster."""
    return config.initial is not None and not config.cluster.join


async def initialize_cluster(
    config: NodeConfig, replica: Replica, client: LocalClient, log: NodeLog, stop: trio.Event
) -> bool:
    """Wait until the cluster is no longer new. Return False if the node must stop first."""
    if config.initial is None or not has_initial_settings(config):
        return True
    warn_at = trio.current_time() + WARN_AFTER_S
    while is_new(replica.machine.connection):
        if stop.is_set():
            return False
        result: object = "no leader"
        if replica.core is not None and replica.core.leader is not None:
            limits = config.initial.retention_max_age_ms, config.initial.retention_max_bytes
            access = config.initial.admins, config.initial.certificate_role
            token = filter(None, [config.initial.admin_token_hash])
            result = await client.propose(OPERATION, (*access, *limits, *token))
        if result is True:
            log.info("applied the [initial] settings")
        elif trio.current_time() >= warn_at:
            warn_at = float("inf")
            log.warning(
                "the client port stays closed until this node has the cluster's initial settings:"
                " it must be a member, and reach a leader",
                reason=str(result),
            )
        await trio.sleep(BACKOFF_S)
    return True
