"""Request and reply between processes, including a kill of the node where a client waits."""

import json
import re
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest
import trio

from tests.harness.calls import run_cli
from tests.harness.paths import ROOT
from tests.harness.ports import HOST
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client.api.results import Reply

pytestmark = pytest.mark.slow

PAGE = ROOT / "docs/guides/request-reply.md"
PROGRAM = re.compile(r"```python\n(.*?)```", re.DOTALL)


async def test_a_waiter_outlives_its_node(tmp_path: Path) -> None:
    """After the leader is killed, the client still gets a reply that the next leader accepted."""
    async with RealCluster(tmp_path) as cluster:
        leader = await cluster.leader()
        others = [label for label in cluster.nodes if label != leader]
        replies: list[Reply | None] = []
        async with cluster.client(leader, *others) as asker, cluster.client(*others) as other:

            async def ask() -> None:
                replies.append(await asker.emit_and_wait("prices.get", "apples", timeout="60s"))

            async with trio.open_nursery() as nursery, other.requests("prices.*") as requests:
                nursery.start_soon(ask)
                request = await anext(requests)
                assert asker.node == leader
                await cluster.kill(leader)
                assert await other.respond(request, "1.20")
                assert not await other.respond(request, "9.99")
        (reply,) = replies
        assert reply is not None
        assert (reply.id, reply.payload) == (request.revision, b"1.20")


async def test_requests_and_replies_work_from_the_cli(tmp_path: Path) -> None:
    """Each command uses a different node. A request without a reply exits with an error."""
    async with RealCluster(tmp_path) as cluster:
        sent = await run_cli(
            cluster, "request", "send", "prices.get", "apples", "--within", "1h", "--json", via="a"
        )
        request_id = str(json.loads(sent.stdout)["id"])
        heard = await run_cli(
            cluster, "request", "listen", "prices.*", "--from", "earliest", "--count", "1", via="b"
        )
        assert heard.stdout.split()[0] == request_id
        answers = [
            await run_cli(cluster, "request", "answer", request_id, text, via="c")
            for text in ("1", "2")
        ]
        assert [answer.returncode for answer in answers] == [0, 1], answers
        assert "was not accepted" in answers[1].stderr
        waited = [await run_cli(cluster, "request", "wait", request_id, via="b")]

        async def is_deleted() -> bool:
            return await metric_value(cluster, "tremula_requests_waiting") == 0

        # The command does not wait for the deletion. The metric is that of node a.
        await until(is_deleted, "the fetched reply is deleted")
        waited.append(await run_cli(cluster, "request", "wait", request_id, via="a"))
        assert [(each.returncode, each.stdout) for each in waited] == [(0, "1\n"), (1, "")]
        open_still = await run_cli(
            cluster, "request", "send", "prices.get", "pears", "--within", "1m", "--json", via="a"
        )
        request_id = str(json.loads(open_still.stdout)["id"])
        assert await metric_value(cluster, "tremula_requests_waiting") == 1
        early = await run_cli(
            cluster, "request", "wait", request_id, "--timeout", "300ms", "--json"
        )
        assert (early.returncode, json.loads(early.stderr)["code"]) == (1, "no_reply_yet")
        await run_cli(cluster, "request", "answer", request_id, "2")
        whole = await run_cli(cluster, "request", "wait", request_id, "--raw")
        assert whole.stdout == "2"
        # This timeout also limits the commit of the request.
        alone = await run_cli(cluster, "request", "send", "prices.get", "--timeout", "4s", "--json")
        assert (alone.returncode, json.loads(alone.stderr)["code"]) == (1, "no_reply")


async def test_a_killed_requester_leaves_no_state(tmp_path: Path) -> None:
    """The request and its uncollected reply are both removed when the request expires."""
    async with RealCluster(tmp_path, ("a",)) as cluster, cluster.client() as client:
        ask = f"""
from tremula import open_client
with open_client("{cluster.endpoint("a")}") as client:
    client.emit_and_wait("prices.get", "apples", timeout="5s")
"""
        async with client.requests("prices.*") as requests:
            asker = await trio.lowlevel.open_process(
                [sys.executable, "-c", ask], cwd=tmp_path, env={"PYTHONPATH": str(ROOT)}
            )
            request = await anext(requests)
            asker.kill()
            await asker.wait()
            assert await client.respond(request, "1.20")
        assert await metric_value(cluster, "tremula_replies_bytes") > 0

        async def is_gone() -> bool:
            names = ("tremula_requests_waiting", "tremula_replies_bytes")
            return [await metric_value(cluster, name) for name in names] == [0, 0]

        await until(is_gone, "nothing of the request is left")


async def metric_value(cluster: RealCluster, name: str) -> float:
    """Return a metric of the first node."""
    address = f"http://{HOST}:{cluster.nodes['a'].ports.http}/metrics"
    page = await trio.to_thread.run_sync(lambda: urlopen(address).read().decode())
    (value,) = re.findall(rf"^{name} (\S+)$", page, re.MULTILINE)
    return float(value)


async def test_the_example_in_the_guide_works(tmp_path: Path) -> None:
    """Run the example from the request-reply guide."""
    program = PROGRAM.findall(PAGE.read_text())[0]
    async with RealCluster(tmp_path / "nodes", ("a",)) as cluster:
        here = program.replace("127.0.0.1:7470", str(cluster.endpoint("a")))
        (tmp_path / "program.py").write_text(here)
        ran = await trio.run_process(
            [sys.executable, "program.py"], cwd=tmp_path, env={"PYTHONPATH": str(ROOT)},
            capture_stdout=True, stderr=subprocess.STDOUT, check=False,
        )  # fmt: skip
    assert ran.stdout.decode() == "b'1.20'\n"
