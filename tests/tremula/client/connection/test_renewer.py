"""Leases that a client renews, mostly on a simulated cluster with faults."""

from pathlib import Path

import pytest
import trio

from tests.harness.cli_node import running_node
from tests.harness.waiting import until
from tremula.client import ClientOptions, open_trio_client
from tremula.errors import LeaseLost, Rejected
from tremula.testing import Cluster, SimulatedCluster


@pytest.mark.slow
@pytest.mark.parametrize("node", ["a", "b", "c"])
def test_a_lease_survives_the_failure_of_any_node(node: str) -> None:
    """The TTL is shorter than the silence after which other requests change the node."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            async with client.lease("3s") as lease:
                await client.put("k", "v", lease=lease)
                cluster.freeze(node, 4)
                await cluster.sleep(5)
                cluster.crash(cluster.leader)
                await cluster.sleep(4)
                entry = await client.get("k")
                assert entry is not None
                assert (entry.lease, len(entry)) == (lease.id, 6)
            assert await client.get("k") is None

    SimulatedCluster(1).run(scenario)


@pytest.mark.slow
def test_a_client_that_cannot_renew_reports_the_loss_before_the_cluster() -> None:
    """The loss is final, although the cluster still has the lease after its outage."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            lease = await client.lease("2s").__aenter__()
            cluster.crash(*cluster.names)
            await lease.wait_lost()
            cluster.restart(*cluster.names)
            assert (await client.leases.info(lease))["remaining_ms"] > 0
            with pytest.raises(LeaseLost, match="not renewed within 2s"):
                await lease.__aexit__(None, None, None)
            assert await client.leases.list() == []

    SimulatedCluster(1).run(scenario)


@pytest.mark.slow
def test_a_failed_renewal_of_a_long_lease_does_not_delay_a_new_one() -> None:
    """The pause before the retry is longer than the TTL of the new lease."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            lease_id, long = await client.leases.grant("1h"), client.lease("1h")
            cluster.crash(*cluster.names)
            long.start(lease_id, trio.current_time() - 1_800)  # due at once
            await cluster.sleep(1 + client.dispatcher.options.timeout_ms / 1000)
            cluster.restart(*cluster.names)
            async with client.lease("1s"):
                await cluster.sleep(2)

    SimulatedCluster(1).run(scenario)


@pytest.mark.slow
def test_leases_share_renewals_and_are_lost_separately() -> None:
    """Closing a lease revokes it, even after a cancellation, unless it was only kept alive."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            kept_id = await client.leases.grant("3s")
            leases = [await client.leases.keep_alive(kept_id).__aenter__()]
            for _ in range(5):
                leases.append(await client.with_meta().lease("3s").__aenter__())
                await cluster.sleep(0.05)
            await cluster.sleep(3)
            assert len({lease.deadline for lease in leases}) == 1
            await client.leases.revoke(leases[1])
            await leases[1].wait_lost()
            assert [lease.lost for lease in leases] == [False, True, False, False, False, False]
            with pytest.raises(Rejected, match="unknown_lease"):
                await client.leases.keep_alive(leases[1]).__aenter__()
            with trio.CancelScope() as scope:
                async with client.lease() as cancelled:
                    scope.cancel()
                    await cancelled.wait_lost()
            assert await client.leases.renew(*leases, cancelled) == [leases[1].id, cancelled.id]
            for lease in leases:
                await lease.aclose()
            assert [each["id"] for each in await client.leases.list()] == [kept_id]

    SimulatedCluster(1).run(scenario)


def test_a_forbidden_lease_does_not_end_the_others(tmp_path: Path) -> None:
    """A token may not renew a lease that has a key outside its grants."""

    async def main(endpoint: str) -> None:
        async with open_trio_client(endpoint) as anonymous:
            secret = (await anonymous.tokens.create("boss", roles=["admin"]))["token"]
        async with open_trio_client(endpoint, options=ClientOptions(token=secret)) as boss:
            secret = (await boss.tokens.create("app", grants=["leases.use"]))["token"]
            async with open_trio_client(endpoint, options=ClientOptions(token=secret)) as app:
                ids = [await app.leases.grant("1h") for _ in range(2)]
                await boss.put("secret", "v", lease=ids[0])
                forbidden, kept = app.lease("1h"), app.lease("1h")
                now = trio.current_time()
                for lease, lease_id in zip((forbidden, kept), ids, strict=True):
                    lease.start(lease_id, now - 1_800)  # due at once, in one request
                await until(lambda: kept.deadline >= now + 3_600)
                with pytest.raises(LeaseLost, match="lacks the grant"):
                    forbidden.check()
                forbidden.stop()

    with running_node(tmp_path) as endpoint:
        trio.run(main, endpoint)
