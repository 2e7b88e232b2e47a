"""Operate a cluster that requires tokens, which the clients of `RealCluster` do not have."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula import ClientOptions, TrioClient, open_trio_client


@asynccontextmanager
async def open_admin_client(cluster: RealCluster) -> AsyncIterator[TrioClient]:
    """Create the cluster's first token, and open a client with it."""
    async with cluster.client() as anonymous:
        admin = await anonymous.tokens.create("admin", ["admin"])
    options = ClientOptions(token=admin["token"], timeout="90s")
    endpoints = [cluster.endpoint(each) for each in cluster.nodes]
    async with open_trio_client(endpoints, options=options) as client:
        yield client


async def kill_leader(cluster: RealCluster, admin: TrioClient, down_s: float) -> None:
    """Kill the leader, and start it again after `down_s`."""

    async def find_leader() -> str | None:
        leader: str | None = (await admin.status())["leader"]
        return leader

    leader = await until(find_leader)
    await cluster.kill(leader)
    await trio.sleep(down_s)
    await cluster.start(leader)
