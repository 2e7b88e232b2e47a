"""Tests for a connection that tickets share, at the client port."""

from collections import Counter
from dataclasses import replace
from math import inf
from typing import Any

import pytest
import trio

from cluster.core.server import ServerLimits, reads
from cluster.core.server.admission import Credentials
from tests.cluster.client_cluster import QUICK, cluster_of
from tests.cluster.core.machine.access.tickets import LATER_MS, ticket_of
from tests.cluster.tokens import token_with
from tests.harness.waiting import until
from tremula.client import open_trio_client
from tremula.errors import Forbidden, Unauthorized

pytestmark = pytest.mark.idle_clock


async def test_a_shared_connection_has_no_rights() -> None:
    """It needs a ticket to open, and then allows nothing but to present tickets."""
    async with cluster_of(1, ServerLimits(ticket_streams_max=1)) as cluster:
        token = await token_with(cluster, "topics.read:>")
        ticket = (await ticket_of(cluster, Credentials(None, token), LATER_MS)).token
        options = replace(QUICK, token=ticket, shares_tickets=True, timeout="1s")
        async with open_trio_client(cluster.endpoints, options=options) as client:
            await client.request("ticket.check", [ticket])
            for name, args in (
                ("whoami", []), ("events.kept", [1, "a.b"]), ("subscribe", ["a.b", 1, 1]),
                ("subscribe", ["b", 1, 1, None, None, None, ticket]),
            ):  # fmt: skip
                with pytest.raises(Forbidden):
                    await client.request(name, args)
            with pytest.raises(Unauthorized):
                await client.request("subscribe", ["a.b", 1, 1, None, None, None, token])
            allowed = ["a.b", 1, 1, None, None, None, ticket]
            client.dispatcher.send_oneway("subscribe", allowed)
            await until(lambda: len(cluster.servers[0].ticket_streams.active) == 1)
            client.dispatcher.send_oneway("subscribe", allowed)
            await until(
                lambda: any("ticket_streams_max" in each for each in cluster.servers[0].counts)
            )
        anonymous = replace(options, token=None)
        async with open_trio_client(cluster.endpoints, options=anonymous) as client:
            with pytest.raises(Unauthorized):
                await client.request("ping")


async def test_credits_count_before_the_stream_begins() -> None:
    """A slow reader resumes without credits, and grants them while the node checks its ticket."""
    async with cluster_of(1) as cluster:
        token = await token_with(cluster, "topics.read:>")
        ticket = (await ticket_of(cluster, Credentials(None, token), LATER_MS)).token
        options = replace(QUICK, token=ticket, shares_tickets=True)
        async with open_trio_client(cluster.endpoints, options=options) as client:
            await client.request("ticket.check", [ticket])
            link, active = client.dispatcher.link, cluster.servers[0].ticket_streams.active
            assert link is not None
            link.corked = True  # one write, so that no barrier ends between the requests
            sink = client.subscribe("a.b")
            sink.close()
            request_id = link.open_sink(sink, ["a.b", "latest", 0, None, None, None, ticket])
            link.grant(request_id, 3)
            link.grant(request_id, 4)
            link.flush()
            await until(lambda: len(active) == 1)
            assert [stream.subscription.credits for stream in active] == [7]


async def test_many_checks_share_a_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a turn of the event loop for each, a busy node let a burst of viewers time out."""
    served: Counter[int] = Counter()  # by how often the scheduler's task had been resumed
    serve = reads.ReadScheduler._serve

    def count(*arguments: Any) -> None:
        served[trio.lowlevel.current_task()._schedule_points] += 1
        serve(*arguments)

    async with cluster_of(1) as cluster:
        token = await token_with(cluster, "topics.read:>")
        ticket = (await ticket_of(cluster, Credentials(None, token), LATER_MS)).token
        options = replace(QUICK, token=ticket, shares_tickets=True)
        monkeypatch.setattr(reads.ReadScheduler, "_serve", count)
        monkeypatch.setattr(reads, "TURN_S", inf)
        async with (
            open_trio_client(cluster.endpoints, options=options) as client,
            trio.open_nursery() as nursery,
        ):
            for _ in range(200):
                nursery.start_soon(client.request, "ticket.check", [ticket])
    assert max(served.values()) == reads.TURN_READS_MAX
