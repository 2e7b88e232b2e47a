"""Tests for stored webhooks in a cluster that still has nodes of an older release."""

import pytest

from cluster.errors import Malformed
from cluster.webhooks import admin
from hooks.registry import HookContext, hook
from simulation.testing import Cluster, SimulatedCluster

WEBHOOK = {"url": "https://shop.invalid/", "pattern": "orders.new"}


@hook("unused")
async def ignore(context: HookContext) -> None:
    """Do nothing. A simulated cluster needs a hook."""


@pytest.mark.parametrize(("key", "value"), [("disable_on_gone", True), ("owner", "acme")])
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
