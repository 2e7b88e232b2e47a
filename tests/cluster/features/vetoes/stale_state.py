"""Send requests to a node whose state is behind its log."""

from typing import Any

from cluster.core.machine.operations import pack
from tests.cluster.client_cluster import Cluster
from tremula.runtime.tasks.callback_result import await_callback


def commit_elsewhere(cluster: Cluster, name: str, *args: Any) -> None:
    """Put an operation into the log that the node applies only with its next entry."""
    cluster.node.submit(pack(0, 0, name, list(args)), lambda result: None)


async def through_gate(cluster: Cluster, name: str, args: list[Any]) -> Any:
    """Submit a request before the node applies anything else, and return its result."""
    operation = pack(0, 0, name, args, "test")
    return await await_callback(lambda done: cluster.servers[0].gate.submit(operation, done))
