"""Webhooks fall asleep and wake on real nodes."""

import os
import sys
from pathlib import Path

import pytest
import trio

from benchmarks.endpoints.site import children_of
from cluster.core.server import proposer
from hooks.execution.membership.on_demand import (
    HOST_STARTED_FROM_SHARING,
    HOST_STARTED_FROM_WEBHOOKS,
)
from tests.cluster.features.webhooks.deliveries import OPENED, arrived
from tests.harness.cli_node import running_node
from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tests.harness.servers.endpoints import for_each
from tests.harness.servers.receiver import responding, running_receiver
from tests.harness.waiting import until
from tremula.client import TrioClient, open_trio_client

SETTINGS = OPENED + "[limits.hooks]\nwebhook_idle = '200ms'\n"
COUNT = 9
BUSY_COUNT = 400


async def _members(client: TrioClient) -> list[str]:
    group = await client.group("hook.ep_s").describe()
    return [each["member"] for each in group["members"]]


@pytest.mark.slow
async def test_sleeping_webhooks_wake_although_a_node_is_dead(tmp_path: Path) -> None:
    """They have no members while they sleep."""
    with running_receiver() as receiver:
        cluster = RealCluster(tmp_path, settings=SETTINGS)
        async with cluster, cluster.client("a") as client:

            async def are_asleep() -> bool:
                rows = await client.hooks.list()
                return all(row["completed"] == 1 and not row["members"] for row in rows)

            for number in range(COUNT):
                await client.webhooks.create(receiver.url, f"shop.{number}.>", name=f"s{number}")
                await client.publish(f"shop.{number}.paid", b"1")
            await until(are_asleep, "all have got their event, and sleep")
            assert await client.request("hooks.list", [True]) == []
            assert all(row["defined_here"] for row in await client.hooks.list())
            await cluster.kill("c")
            for number in range(COUNT):
                await client.publish(f"shop.{number}.paid", b"2")
            await arrived(receiver, 2 * COUNT)


@pytest.mark.slow
async def test_a_woken_webhook_does_not_wait_for_a_disconnected_node(tmp_path: Path) -> None:
    """With this idle time, the periodic scan for groups without members comes too late."""
    with running_receiver() as receiver:
        settings = OPENED + "[limits.hooks]\nwebhook_idle = '1h'\n"
        async with (
            RealCluster(tmp_path, settings=settings) as cluster,
            cluster.client("a") as client,
        ):

            def has_noticed(label: str) -> bool:
                log = cluster.nodes[label].log()
                return log.rfind("peer disconnected peer=c") >= log.rfind("peer connected peer=c")

            for number in range(COUNT):
                await client.webhooks.create(receiver.url, "shop.>", name=f"s{number}")
            await cluster.kill("c")
            await until(lambda: has_noticed("a") and has_noticed("b"))
            await client.publish("shop.paid", b"1")
            await until(lambda: len(receiver.received) >= COUNT)


@pytest.mark.slow
async def test_a_receivers_pause_outlasts_the_nodes_membership(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node leaves the group when it is slow, or when its session expires, and may join again.

    The pause does not carry over to a new URL.
    """
    monkeypatch.setattr(proposer, "GUARDED", ())  # so that a client may remove the node's member
    with (
        running_receiver(responding(429, Retry_After="3600")) as receiver,
        running_receiver() as successor,
        running_node(tmp_path, SETTINGS) as endpoint,
    ):
        async with open_trio_client(endpoint) as client:

            async def has_failed() -> bool:
                return bool(await client.request("webhook.deliveries", ["ep_s"]))

            async def is_paused() -> bool:
                return "breaker is open" in str(await client.hooks.explain(waiting))

            await client.webhooks.create(receiver.url, "shop.>", name="s")
            await client.publish("shop.paid", b"1", key="first")
            await until(has_failed)
            waiting = await client.publish("shop.paid", b"2", key="second")
            await until(is_paused)
            await client.request("group.leave", [*await _members(client), "hook.ep_s"])
            await until(lambda: _members(client))

            async def has_decided() -> bool:
                return len(receiver.received) > 1 or await is_paused()

            await until(has_decided)
            assert len(receiver.received) == 1
            await client.webhooks.update("ep_s", url=successor.url)
            await client.request("group.leave", [*await _members(client), "hook.ep_s"])
            await until(lambda: successor.received)


@pytest.mark.slow
async def test_a_receivers_pause_does_not_pass_to_the_first_url(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The URL changes and changes back, before the node leaves the group and joins again."""
    monkeypatch.setattr(proposer, "GUARDED", ())  # so that a client may remove the node's member
    with (
        running_receiver() as healthy,
        running_receiver(responding(429, Retry_After="3600")) as overloaded,
        running_node(tmp_path, OPENED) as endpoint,
    ):
        async with open_trio_client(endpoint) as client:
            sent: list[int] = []

            async def is_paused() -> bool:
                """Publish until an event is held. Earlier ones reach either receiver."""
                sent.append(await client.publish("shop.paid", b"2", key=str(len(sent))))
                return "breaker is open" in str([await client.hooks.explain(r) for r in sent[-3:]])

            await client.webhooks.create(healthy.url, "shop.>", name="s")
            await client.publish("shop.paid", b"1")
            await until(lambda: healthy.received)
            await client.webhooks.update("ep_s", url=overloaded.url)
            await until(is_paused)
            await client.webhooks.update("ep_s", url=healthy.url)
            (member,) = await _members(client)
            await client.request("group.leave", [member, "hook.ep_s"])
            await client.publish("shop.paid", "after leaving")  # the held ones may have arrived
            await until(lambda: any(b"after leaving" in each.body for each in healthy.received))


@pytest.mark.slow
@pytest.mark.costly
async def test_a_paused_node_takes_no_events_from_one_that_can_send(tmp_path: Path) -> None:
    """The paused node loses its session, and returns while the webhook is busy."""
    settings = OPENED + "[limits.hooks]\nwebhook_idle = '1s'\nmember_ttl = '3s'\n"
    settings += "keepalive = '500ms'\n"
    with running_receiver(responding(429, Retry_After="3600"), responding(204)) as receiver:
        async with RealCluster(tmp_path, settings=settings) as cluster:
            async with cluster.client() as client:
                await client.webhooks.create(receiver.url, "shop.>", name="s")
                await client.publish("shop.paid", b"", key="first")
                await until(lambda: client.request("webhook.deliveries", ["ep_s"]))
                (member,) = await _members(client)
            paused = member.partition("/")[0]
            cluster.pause(paused)
            async with cluster.client(*(set("abc") - {paused})) as client:
                await until(lambda: len(receiver.received) > 1)
                cluster.resume(paused)
                await cluster.until_converged()
                # One at a time, so that the node checks the busy group several times meanwhile.
                for count in range(2, BUSY_COUNT):
                    await client.publish("shop.paid", b"", key=str(count))
                    await until(lambda count=count: len(receiver.received) > count)


@pytest.mark.full
@pytest.mark.parametrize(
    ("count", "pattern"),
    [(HOST_STARTED_FROM_WEBHOOKS, "shop.{}.>"), (HOST_STARTED_FROM_SHARING + 1, "shop.>")],
)
async def test_the_handler_host_starts_once_there_are_many_webhooks(
    tmp_path: Path, count: int, pattern: str
) -> None:
    """No event is needed for that."""
    async with RealCluster(tmp_path, "a", settings=OPENED) as cluster, cluster.client() as client:

        async def create(number: int) -> None:
            await client.webhooks.create("http://127.0.0.1:9/", pattern.format(number))

        await for_each(range(1, count), create)
        assert children_of(cluster.nodes["a"].pid) == []
        await create(0)
        await until(lambda: children_of(cluster.nodes["a"].pid))


@pytest.mark.full
async def test_webhooks_from_before_they_slept_keep_their_backlog(tmp_path: Path) -> None:
    """Release 0.2 writes the data, and all of its nodes stop before ours start."""
    with running_receiver() as receiver:
        old = previous_release(tmp_path / "release", 9)
        cluster = RealCluster(tmp_path, settings=OPENED, environment=old)
        async with cluster:
            command = [sys.executable, "-c", WITH_0_2, str(cluster.endpoint("a")), receiver.url]
            await trio.run_process(command, env=os.environ | old)
            await cluster.kill(*cluster.nodes)
            for node in cluster.nodes.values():
                node.environment = {}
            await cluster.start(*cluster.nodes)
            async with cluster.client(timeout_ms=60_000) as client:

                async def are_asleep() -> bool:
                    rows = await client.hooks.list()
                    return all(row["on_demand"] and not row["members"] for row in rows)

                await until(are_asleep, "the webhooks sleep")
                await client.publish("shop.live", b"1")
                await arrived(receiver, 1)
                await client.hooks.enable("ep_held")
                await arrived(receiver, 2)
            await cluster.until_converged()


WITH_0_2 = """
import sys
from cluster.client.blocking import open_client

with open_client(sys.argv[1]) as client:
    for name in ("live", "held"):
        definition = {"url": sys.argv[2], "pattern": f"shop.{name}"}
        client.request("webhook.create", [definition, {"name": name}])
    client.request("hook.disable", ["ep_held"])
    client.publish("shop.held", b"0")
"""


@pytest.mark.slow
async def test_a_backlog_is_sent_after_a_webhook_has_stopped_being_resident(tmp_path: Path) -> None:
    """No further event or change wakes it. The first entry of an upgrade has the same effect."""
    with running_receiver() as receiver:
        async with (
            RealCluster(tmp_path, "a", settings=OPENED) as cluster,
            cluster.client() as client,
        ):
            options = {"scope": "leader", "partitions": 1, "rate_limit": "1/h"}
            await client.webhooks.create(receiver.url, "shop.>", options, name="s")
            for number in range(3):
                await client.publish("shop.paid", b"%d" % number)
            await arrived(receiver, 1)
            await client.webhooks.update("ep_s", {"scope": "cluster", "rate_limit": "100/s"})
            await arrived(receiver, 3)


@pytest.mark.slow
async def test_the_webhook_of_an_owner_runs_instead_of_a_file_handler(tmp_path: Path) -> None:
    """The node reports why its handler of the same name does not run."""
    (folder := tmp_path / "handlers").mkdir()
    settings = f'[hooks]\ndirectory = "{folder}"\n{OPENED}owner_networks = ["127.0.0.0/8"]\n'
    with running_receiver() as receiver:
        async with (
            RealCluster(tmp_path, "a", settings=settings) as cluster,
            cluster.client() as client,
        ):

            async def is_reported() -> bool:
                return "rename the handler" in str(await client.hooks.settings())

            await client.webhooks.create(receiver.url, "shop.>", {"owner": "acme"}, name="s")
            (folder / "s.toml").write_text(
                '[[handlers]]\nname = "ep_acme--s"\ntype = "webhook"\n'
                f'pattern = "salaries.>"\nurl = "{receiver.url}"\n'
            )
            await until(is_reported, "the node has reloaded its files")
            await client.publish("shop.paid", b"1")
            await arrived(receiver, 1)
            assert [row["pattern"] for row in await client.hooks.list()] == ["shop.>"]
