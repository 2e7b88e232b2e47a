"""A long poll lasts until it has events, whatever ends the node's fetch."""

import asyncio
from pathlib import Path

import pytest

from cluster.core.server.fetching import SILENT_S
from cluster.gateway.backend.fetching import FetchSessions
from tests.harness.cli_node import running_node
from tremula import ClientOptions, open_asyncio_client, open_client
from tremula.requests.types.groups import Lease


@pytest.mark.slow
def test_a_long_poll_outlasts_a_silent_connection(tmp_path: Path) -> None:
    """A client that receives a busy stream sends no pings, like this one."""
    options = ClientOptions(ping_after_s=30, silence_s_max=60)

    async def poll(address: str) -> tuple[int, Lease]:
        async with open_asyncio_client(address, options=options) as client:
            await client.queue("mail").define()
            await client.request("group.join", ["job.mail", "w", 60_000])
            arguments = ["job.mail", "w", 1, 10_000, 20_000, True]
            polling = asyncio.create_task(FetchSessions(client).fetch(arguments, 25_000))
            await asyncio.sleep(SILENT_S + 0.5)  # sleep: the connection must fall silent
            with open_client(address) as other:
                job_id = other.submit("mail", "send").id
            return job_id, await polling

    with running_node(tmp_path) as address:
        job_id, lease = asyncio.run(poll(address))
    assert [event[0] for _, event in lease.events] == [job_id]
    assert lease.waited_ms >= SILENT_S * 1000
