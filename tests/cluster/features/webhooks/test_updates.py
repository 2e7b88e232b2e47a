"""Tests for updates of stored webhooks."""

from simulation.testing import Cluster, SimulatedCluster
from tremula.client import TrioClient
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook

WEBHOOK = {"url": "https://shop.invalid/", "pattern": "orders.new"}


@hook("unused")
async def ignore(context: HookContext) -> None:
    """Do nothing. A simulated cluster needs a hook."""


def test_a_stored_webhook_can_retry_for_a_time() -> None:
    """Its policy has that key only while it is set, because stored policies may have none."""

    async def retries(client: TrioClient) -> list[int | None]:
        definition = (await client.hooks.info("ep_shop"))["definition"]
        return [definition["retry_for_ms"], definition["retry_count"]]

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.request(
                "webhook.create", [WEBHOOK | {"retry_for": "1h"}, {"name": "shop"}]
            )
            assert await retries(client) == [3_600_000, None]
            await client.webhooks.update("ep_shop", {"retry_for": None, "max_attempts": 2})
            assert await retries(client) == [None, 1]

    SimulatedCluster(1).run(scenario, hooks=[ignore], nodes=1)


def test_headers_are_merged_unless_they_are_replaced() -> None:
    """Their names ignore case, and None removes one."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            headers = {"headers": {"A": "1", "B": "2"}}
            await client.request("webhook.create", [WEBHOOK | headers, {"name": "o"}])
            merged = await client.webhooks.update("ep_o", {"headers": {"b": None, "C": "3"}})
            assert merged["definition"]["headers"] == {"A": "1", "C": "3"}
            replaced = await client.webhooks.update("ep_o", headers, replace=["headers"])
            assert replaced["definition"]["headers"] == headers["headers"]

    SimulatedCluster(1).run(scenario, hooks=[ignore], nodes=1)
