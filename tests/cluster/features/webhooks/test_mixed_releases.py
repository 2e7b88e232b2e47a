"""Tests for stored webhooks in a cluster that still has nodes of an older release."""

from pathlib import Path

import pytest

from cluster.features.webhooks import admin
from simulation.testing import Cluster, SimulatedCluster
from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tremula.client import TrioClient
from tremula.errors import Malformed
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook

WEBHOOK = {"url": "https://shop.invalid/", "pattern": "orders.new"}


@hook("unused")
async def ignore(context: HookContext) -> None:
    """Do nothing. A simulated cluster needs a hook."""


@pytest.mark.parametrize(
    ("key", "value"), [("disable_on_gone", True), ("owner", "acme"), ("retry_for_ms", 1_000)]
)
def test_a_new_key_needs_all_nodes(
    key: str, value: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An older node would stop sending the webhook, because it does not know the key."""

    async def scenario(cluster: Cluster) -> None:
        update = ["shop", {key: value}, None]
        async with cluster.client() as client:
            with monkeypatch.context() as mixed:
                mixed.setitem(admin._KEYS_SINCE, key, 1_000)
                await client.request("webhook.create", [WEBHOOK, {"name": "shop"}])
                with pytest.raises(Malformed, match="upgrade all nodes"):
                    await client.request("webhook.update", update)
            await client.request("webhook.update", update)

    SimulatedCluster(1).run(scenario, hooks=[ignore], nodes=1)


def test_a_stored_webhook_can_retry_for_a_time() -> None:
    """Its policy has that key only while it is set, because earlier releases stored none."""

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


@pytest.mark.slow
async def test_the_client_merges_headers_for_an_older_node(tmp_path: Path) -> None:
    """That node would replace them."""
    cluster = RealCluster(tmp_path, "a", environment=previous_release(tmp_path / "release", 10))
    async with cluster, cluster.client("a") as client:
        headers = {"headers": {"A": "1", "B": "2"}}
        await client.webhooks.create("http://127.0.0.1:9/", "a", headers, name="o")
        merged = await client.webhooks.update("ep_o", {"headers": {"b": None, "C": "3"}})
        assert merged["definition"]["headers"] == {"A": "1", "C": "3"}
        replaced = await client.webhooks.update("ep_o", headers, replace=["headers"])
        assert replaced["definition"]["headers"] == headers["headers"]
