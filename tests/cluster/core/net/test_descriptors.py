"""A node with more clients than its file descriptor limit allows."""

import resource
from pathlib import Path

import pytest
import trio

from cluster.core.net.network import TcpNetwork
from tests.cluster.raw_client import RawClient
from tests.harness.ports import HOST
from tests.harness.processes import RealCluster

FILES_MAX = 128
CLIENTS = 100
WRITING_S = 2.5  # some checkpoints, each of which opens files


@pytest.mark.slow
async def test_a_node_serves_as_many_clients_as_its_files_allow(tmp_path: Path) -> None:
    """Further clients get `overloaded`, and the databases keep working.

    `doctor` reports the node's own limit.
    """
    async with (
        RealCluster(tmp_path, ["solo"]) as cluster,
        cluster.client() as client,
        trio.open_nursery() as nursery,
    ):
        node = cluster.nodes["solo"]
        await client.request("ping")  # connect before the others take every descriptor
        resource.prlimit(node.pid, resource.RLIMIT_NOFILE, (FILES_MAX, FILES_MAX))
        network = TcpNetwork(nursery)
        clients = [
            RawClient(await network.connect(HOST, node.ports.client)) for _ in range(CLIENTS)
        ]
        refusals = [greeting[2] for each in clients if (greeting := await each.greet())[1] == 0]
        assert 0 < len(refusals) < CLIENTS
        assert {error[1] for error in refusals} == {"overloaded"}
        deadline = trio.current_time() + WRITING_S
        while trio.current_time() < deadline:
            await client.put("key", b"value")
            await trio.sleep(0.05)  # sleep: paces the writes
        (finding,) = [
            each for each in await client.request("doctor.node") if each["check"] == "descriptors"
        ]
        assert finding["level"] == "warning"
        assert str(FILES_MAX) in finding["detail"]
        for each in clients:
            each.session.close()
        assert (await cluster.cli("kv", "get", "key")).stdout == "value\n"
