"""Test the order flow on a simulated cluster: `python -m pytest --tremula-crash-steps`."""

import pytest

from tremula.testing import Cluster, SimulatedCluster


@pytest.mark.simulated_cluster(nodes=1, seeds=1)
def test_orders_wait_three_days_for_their_payment(simulated_cluster: SimulatedCluster) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.publish("orders.created", ["a", "b", "c"], key="paid")
            await client.publish("orders.created", ["d"], key="unpaid")

            await cluster.advance("71h")
            await client.publish("payments.received", b"", key="paid")
            await cluster.settle()
            assert await client.get("reserved/unpaid")

            await cluster.advance("1h")
            assert not await client.get("reserved/unpaid")
            shipped = [event.payload for event in cluster.events("parcels.shipped")]
            assert sorted(shipped) == [b"a", b"b", b"c"]

    simulated_cluster.run(scenario, hooks=["order_flow"])
