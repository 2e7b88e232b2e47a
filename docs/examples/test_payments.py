"""Each order is charged once, even if nodes fail."""

import payments
import payments_fixed

from tremula.testing import Cluster, SimulatedCluster

ORDERS = [f"order-{number}" for number in range(10)]


class Bank:
    """A fake bank that, like most payment services, ignores a repeated idempotency key."""

    def __init__(self) -> None:
        self.charged: list[str] = []
        self._keys: set[str] = set()

    async def charge(self, order: str, idempotency_key: str | None = None) -> None:
        if idempotency_key is not None:
            if idempotency_key in self._keys:
                return
            self._keys.add(idempotency_key)
        self.charged.append(order)


async def place_orders(cluster: Cluster) -> None:
    """Place ten orders under random faults, then heal the cluster and wait for the hooks."""
    async with cluster.chaos(seconds=5), cluster.client() as client:
        for order in ORDERS:
            await client.publish("orders.placed", b"", key=order)
            await cluster.sleep(0.3)
    await cluster.settle()


def test_each_order_is_charged_once(simulated_cluster: SimulatedCluster) -> None:
    bank = Bank()

    async def scenario(cluster: Cluster) -> None:
        await place_orders(cluster)
        cluster.assert_exactly_once("orders.placed", bank.charged)

    simulated_cluster.run(scenario, hooks=[payments], outside={"charge": bank.charge})


def test_each_order_is_charged_once_when_fixed(simulated_cluster: SimulatedCluster) -> None:
    bank = Bank()

    async def scenario(cluster: Cluster) -> None:
        await place_orders(cluster)
        cluster.assert_exactly_once("orders.placed", bank.charged)
        charged = [event.key for event in cluster.events("orders.charged")]
        cluster.assert_exactly_once("orders.placed", charged)

    simulated_cluster.run(scenario, hooks=[payments_fixed], outside={"charge": bank.charge})
