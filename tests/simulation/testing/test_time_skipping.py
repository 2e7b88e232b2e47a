"""`Cluster.advance`: timers fire in order and on time, and live clients notice nothing."""

import pytest
import trio

from simulation.testing import Cluster, SimulatedCluster
from simulation.testing.time_skipping import RECOVERY_S
from tremula import Client, publish
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook, job

pytestmark = pytest.mark.slow

HOUR_S = 3600


async def hold_lock(client: Client) -> None:
    async with client.lock("held", ttl="1h"):
        await trio.sleep_forever()


def test_idle_days_are_skipped_and_disturb_nothing() -> None:
    """Three days take a few simulated seconds, and the leader, locks and handlers stay."""

    @hook("ping")
    def pong(context: HookContext) -> None: ...

    async def scenario(cluster: Cluster) -> None:
        cluster.spawn("holder", hold_lock)
        async with cluster.client() as client, client.lock("short", ttl="1s"):
            await cluster.sleep(1)
            events, now, simulated = cluster.events(), cluster.now, trio.current_time()
            await cluster.advance("3d")
            assert cluster.now - now == pytest.approx(72 * HOUR_S, abs=2)
            assert trio.current_time() - simulated < 3
            await cluster.sleep(3)
            assert cluster.events() == events  # no election, lost lock or clock correction
            await client.publish("ping", b"")
            await cluster.eventually(lambda: cluster.attempts("pong"), within_s=1)
        with pytest.raises(TypeError, match="a duration like"):
            await cluster.advance(3)  # type: ignore[arg-type]

    SimulatedCluster(0).run(scenario, hooks=[pong])


@pytest.mark.parametrize(("marked_nodes", "is_cut"), [(1, False), (1, True), (None, False)])
def test_a_marked_test_recovers_only_after_a_fault(marked_nodes: int | None, is_cut: bool) -> None:
    """Simulating the recovery after `settle` would be most of the work of a short test."""

    async def scenario(cluster: Cluster) -> float:
        if is_cut:
            cluster.spawn("holder", hold_lock)
            cluster.cut("holder", "a")
        await cluster.settle()
        began_s = trio.current_time()
        await cluster.advance("3d")
        return trio.current_time() - began_s

    simulated_s = SimulatedCluster(0, nodes=marked_nodes).run(scenario, nodes=1)
    assert simulated_s > RECOVERY_S if is_cut or not marked_nodes else simulated_s < 3


@pytest.mark.costly
def test_timers_of_all_kinds_fire_in_order() -> None:
    """Each timer fires at its own time, and skipped time does not count toward `within_s`."""
    fired: list[tuple[str, float]] = []

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.put("ttl", b"", ttl="1h")
            await client.publish_later("due.event", b"", delay="2h")
            await client.submit("work", "flaky_job", delay="3h", backoff=["1h"])
            await client.publish("bounce", b"")
            await client.put("leased", b"", lease=await client.leases.grant("6h"))
            await client.schedules.add("daily", "13 5 * * *", publish("due.schedule", b""))
            await cluster.advance("2d")
        fired.extend((each.handler, each.began_s) for each in cluster.attempts())

    @hook("hooks.kv.ttl_expired")
    def expired(context: HookContext) -> None: ...

    @hook("due.*")
    def due(context: HookContext) -> None: ...

    @hook("bounce", debounce="5h", max_attempts=9)
    def flaky_hook(context: HookContext) -> None:
        raise ValueError

    @job("work")
    def flaky_job(context: HookContext) -> None:
        if context.attempt == 1:
            raise ValueError

    SimulatedCluster(0).run(scenario, hooks=[expired, due, flaky_hook, flaky_job], within_s=10)
    assert [(name, round(at_s / HOUR_S, 1)) for name, at_s in fired] == [
        ("expired", 1), ("due", 2), ("flaky_job", 3), ("flaky_job", 4), *[("flaky_hook", 5)] * 9,
        ("expired", 6), ("due", 7), ("due", 31),
    ]  # fmt: skip


def test_redeliveries_and_message_ids_follow_the_skipped_time() -> None:
    """These use the elapsed clock, which a jump does not move."""

    async def scenario(cluster: Cluster) -> None:
        hours = []

        async def consume(client: Client) -> None:
            async with client.group("g").consume(auto_ack=False) as deliveries:
                async for delivery in deliveries:
                    hours.append(round(cluster.now / HOUR_S, 1))
                    await delivery.nack(delay="1h")

        async with cluster.client() as client:
            await client.group("g").create("t", mode="competing")
            first = await client.publish("t", b"", message_id="m")
            cluster.spawn("consumer", consume)
            await cluster.advance("150m")
            assert hours == [0, 1, 2]
            assert await client.publish("t", b"", message_id="m") != first

    SimulatedCluster(0).run(scenario)


def test_time_passes_for_crashed_programs_and_nodes() -> None:
    """A dead program's lock expires after its TTL, and time also passes without any node."""

    async def scenario(cluster: Cluster) -> None:
        cluster.spawn("holder", hold_lock)
        await cluster.eventually(lambda: cluster.events("hooks.lock.acquired"))
        cluster.crash("holder", cluster.leader)
        await cluster.advance("59m")
        assert not cluster.events("hooks.lock.lost")
        await cluster.advance("2m")
        assert cluster.events("hooks.lock.lost")

        async with cluster.client() as client:
            await client.publish_later("later", b"", delay="1d")
        cluster.crash(*cluster.names)
        await cluster.advance("2d")
        await cluster.settle()
        await cluster.eventually(lambda: cluster.events("later"))

    SimulatedCluster(0).run(scenario)


def test_a_periodic_job_runs_once_for_all_nodes() -> None:
    """Each of the three registers its schedule."""

    @job("reports", schedule="@daily")
    def report(context: HookContext) -> None: ...

    async def scenario(cluster: Cluster) -> None:
        await cluster.advance("3d")
        assert len(cluster.attempts("report")) == 3

    SimulatedCluster(0).run(scenario, hooks=[report])
