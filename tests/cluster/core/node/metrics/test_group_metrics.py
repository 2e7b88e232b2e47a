"""Tests for the consumer group metrics, which are read from the applied state."""

import pytest

from cluster.core.machine.machine import Machine
from cluster.core.node.metrics import groups as groupmetrics
from cluster.core.node.metrics.groups import OTHERS, collect
from cluster.core.server.backlogs import backlog_counter
from cluster.core.storage.indexing import IndexView
from tests.cluster.client_cluster import client_of, cluster_of

pytestmark = pytest.mark.idle_clock


def measure(machine: Machine) -> dict[str, groupmetrics.Values]:
    with backlog_counter(machine.connection, lambda: IndexView([], None)) as count_backlog:
        return collect(machine.connection, "a", count_backlog, machine.wall_ms)


async def test_a_group_is_measured_in_both_modes() -> None:
    """The metrics include lag, in-flight events and the age of the oldest event."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        machine = cluster.node.machine
        await client.group("p").create("t.>", start="earliest", partitions=2)
        await client.group("c").create("t.>", start="earliest", mode="competing")
        await client.publish_batch([["t.a", None, b"", None, None]] * 5)
        cluster.node.clock_ms += 7_000
        await client.group("p").pause()
        async with client.group("c").consume(auto_ack=False) as consumer:
            await (await anext(consumer)).ack()
            found = measure(machine)
        assert {metric: values[("p",)] for metric, values in found.items()} == {
            "tremula_group_members": 0,
            "tremula_group_partitions_owned": 0,
            "tremula_group_lag_events": 5,
            "tremula_group_dead_letters": 0,
            "tremula_group_in_flight": 0,
            "tremula_group_waiting": 0,
            "tremula_group_oldest_seconds": pytest.approx(7, abs=0.5),
            "tremula_group_completed_total": 0,
            "tremula_group_lost_total": 0,
            "tremula_group_paused": 1,
            "tremula_group_asleep": 0,
        }
        assert found["tremula_group_in_flight"][("c",)] == 4
        assert found["tremula_group_completed_total"][("c",)] == 1
        assert found["tremula_group_members"][("c",)] == 1


async def test_labels_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Groups beyond the limit share one series, with counts summed and the maximum lag."""
    monkeypatch.setattr(groupmetrics, "GROUPS_SHOWN_MAX", 1)
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        machine = cluster.node.machine
        await client.publish("t.a", b"")
        for name in "xyz":
            await client.group(name).create("t.>", start="earliest", partitions=1)
            await client.request("group.join", [name, f"member-{name}", 10_000])
        found = measure(machine)
        assert found["tremula_group_members"] == {("x",): 1, (OTHERS,): 2}
        assert found["tremula_group_lag_events"] == {("x",): 1, (OTHERS,): 1}


async def test_an_unacknowledged_event_does_not_make_later_ones_lag() -> None:
    """It holds the floor of a competing group, but the others are completed."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        group = client.group("c")
        await group.create("t.>", mode="competing")
        await client.publish_batch([["t.a", None, b"", None, None]] * 5)
        async with group.consume(auto_ack=False) as consumer:
            _, *later = [await anext(consumer) for _ in range(5)]
            for delivery in later:
                await delivery.ack()
            assert measure(cluster.node.machine)["tremula_group_lag_events"] == {("c",): 1}
