"""Create tokens on a fake node, and open clients that present them."""

from typing import Any

from cluster.core.machine.access import secrets
from cluster.core.machine.operations import pack
from tests.cluster.client_cluster import QUICK, Cluster
from tremula.client import ClientOptions, open_trio_client
from tremula.runtime.tasks.callback_result import await_callback


async def apply(cluster: Cluster, name: str, *args: Any) -> Any:
    """Apply an operation directly, bypassing the client port."""
    operation = pack(0, 0, name, list(args), "test")
    return await await_callback(lambda done: cluster.node.submit(operation, done))


async def token_with(cluster: Cluster, *grants: str, name: str = "t") -> str:
    """Create a token with the given grants and return its secret."""
    text = secrets.generate_token(bytes)  # all zero bytes
    presented = secrets.parse_token(text)
    assert presented is not None
    await apply(cluster, "access.create", name, presented.id, presented.hash, list(grants), [], 0)
    return text


def client_with(cluster: Cluster, token: str | None) -> Any:
    """Open a client that presents the token."""
    options = ClientOptions(**{
        name: getattr(QUICK, name)
        for name in ("backoff_s", "backoff_s_max", "ping_after_s", "silence_s_max")
    }, token=token)  # fmt: skip
    return open_trio_client(cluster.endpoints, options=options)
