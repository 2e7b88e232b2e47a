"""Webhooks on three real nodes, with receivers that are down, busy, or opt out."""

import json
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from time import monotonic

import pytest

from tests.harness.processes import RealCluster
from tests.harness.servers.receiver import Receiver, Responder, responding, running_receiver
from tests.harness.waiting import until

NODES = 3
KEYS = 24
BUSY_S = 3.0
SETTINGS = """
[hooks.webhooks]
open_networks = ["127.0.0.1/32"]

[[hooks.handlers]]
name = "tell"
type = "webhook"
pattern = "bills.*"
url = "{url}"
backoff = ["100ms"]
"""


def cluster_for(tmp_path: Path, receiver: Receiver, more: str = "") -> RealCluster:
    """Create three nodes that send `bills.*` events to the receiver."""
    return RealCluster(tmp_path, settings=SETTINGS.format(url=receiver.url) + more)


@pytest.mark.slow
async def test_a_busy_receiver_gets_nothing_from_any_node_for_a_while(tmp_path: Path) -> None:
    """Each node backs off after one 429, for all keys. Afterwards every event arrives."""
    request_times: list[float] = []

    def busy(handler: BaseHTTPRequestHandler) -> None:
        request_times.append(monotonic())
        responding(429 if is_busy(request_times) else 204, Retry_After=f"{BUSY_S:.0f}")(handler)

    with running_receiver(busy) as receiver:
        cluster = cluster_for(tmp_path, receiver, "concurrency = 1\nbreaker_failures = 0\n")
        async with cluster, cluster.client() as client:
            for number in range(KEYS):
                await client.publish("bills.sent", str(number), key=f"k{number}")

            async def all_came() -> bool:
                return len({request.body for request in receiver.received}) == KEYS

            await until(all_came, "all bills arrived")
    refused = [at for at in request_times if is_busy([request_times[0], at])]
    assert 0 < len(refused) <= NODES


def is_busy(request_times: list[float]) -> bool:
    """Return whether the last request came within `BUSY_S` of the first."""
    return request_times[-1] - request_times[0] < BUSY_S


@pytest.mark.slow
async def test_disabling_a_failing_webhook_loses_nothing(tmp_path: Path) -> None:
    """A warning comes first, and then the handler is disabled.

    Once enabled, it resumes where it stopped.
    """
    more = 'on_failure = "block"\nbreaker_failures = 0\ndisable_after = "2s"\n'
    answers: list[Responder] = [responding(500)]
    with running_receiver(lambda handler: answers[-1](handler)) as receiver:
        async with (cluster := cluster_for(tmp_path, receiver, more)), cluster.client() as client:
            for number in range(KEYS):
                await client.publish("bills.sent", str(number), key="one")

            async def reported() -> list[str]:
                page = await client.read_events(1, pattern="hooks.>")
                topics = [event.topic for event in page.events]
                return [topic for topic in topics if topic in ENDS]

            async def is_disabled() -> bool:
                return await reported() == list(ENDS)

            await until(is_disabled, "the receiver is left alone")
            answers.append(responding(204))
            refused = len(receiver.received)
            await client.hooks.enable("tell")

            async def all_came() -> bool:
                return len(receiver.received) >= refused + KEYS

            await until(all_came, "all bills arrived")
    arrived = [json.loads(request.body)["data"] for request in receiver.received[refused:]]
    assert arrived == list(range(KEYS))


ENDS = ("hooks.webhook.disabling", "hooks.hook.disabled")


@pytest.mark.slow
async def test_a_receiver_can_disable_its_webhook(tmp_path: Path) -> None:
    """The response disables the handler. The rejected event is sent again once it is enabled."""
    wanted = [responding(500, webhook_delivery="disable"), responding(204)]
    with running_receiver(*wanted) as receiver:
        async with (cluster := cluster_for(tmp_path, receiver)), cluster.client() as client:
            await client.publish("bills.sent", "7", key="one")

            async def reason() -> str:
                return str((await client.hooks.info("tell"))["disabled_reason"] or "")

            assert "webhook-delivery: disable" in await until(reason, "it is disabled")
            assert len(receiver.received) == 1
            await client.hooks.enable("tell")

            async def came_again() -> bool:
                return len(receiver.received) == 2

            await until(came_again, "the event is sent again")
