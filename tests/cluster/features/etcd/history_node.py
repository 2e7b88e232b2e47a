"""A fake node that keeps the key history, which etcd's requests need."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from cluster.core.config.server_limits import ServerLimits
from tests.cluster.client_cluster import Cluster, cluster_of
from tests.cluster.features.etcd.model import URL
from tests.cluster.tokens import apply


@asynccontextmanager
async def etcd_cluster(limits: ServerLimits | None = None) -> AsyncIterator[Cluster]:
    """Run a node whose key history is on."""
    async with cluster_of(1, limits) as cluster:
        assert await apply(cluster, "etcd.declare", "n1", URL) is True
        yield cluster
