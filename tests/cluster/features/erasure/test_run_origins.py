"""A run that a secret's write has started, on a real node with narrow workers."""

import sys
from functools import partial
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest
import trio

from tests.harness.ports import HOST, free_ports
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.tremula.workflows.workers import LONG, connect, fails
from tremula import TrioClient
from tremula.jobs.options import EVENT_HEADER

SECRET = "s3cr3t-value"
KEY = "vault/k3y"
GRANTS = {
    "flows": [
        "jobs.work:flows", "jobs.submit:*", "jobs.read:kids", "groups.use:*", "keys.read:",
        "topics.read:hooks.kv.>",
    ],
    "kids": ["jobs.work:kids", "topics.read:paid"],
    "reader": ["jobs.read:*", "topics.read:hooks.job.>"],
}  # fmt: skip
WORKER = """
import sys, trio, tremula

@tremula.workflow("kids")
async def kid(run, value):
    await run.step("echo", lambda: value)
    await run.sleep("replay", "1ms")
    return value

@tremula.workflow("kids")
async def is_paid(run):
    return await run.wait_for("paid", timeout="1ms") is not None

@tremula.workflow("flows", on="hooks.kv.write_committed")
async def flow(run, value):
    echoed = await run.child("kid", kid, repr(value))
    if not isinstance(value, list):
        await run.restart([echoed])
    await run.step("echo", lambda: echoed)
    await run.step("fail", lambda: int(echoed), max_attempts=1)

async def work(queue, token, functions):
    options = tremula.ClientOptions(token=token)
    async with tremula.open_trio_client(sys.argv[1], options=options) as client:
        await client.work(queue, functions)

async def main():
    async with trio.open_nursery() as tasks:
        tasks.start_soon(work, "flows", sys.argv[2], [flow])
        tasks.start_soon(work, "kids", sys.argv[3], [kid, is_paid])

trio.run(main)
"""


@pytest.mark.slow
async def test_a_run_hides_its_event_and_is_erased_with_it(tmp_path: Path) -> None:
    """The run restarts and dies. Its workers ignore a forged origin."""
    cluster = RealCluster(tmp_path, "a")
    node, address = cluster.nodes["a"], str(cluster.endpoint("a"))
    gateway = f"{HOST}:{free_ports().http}"
    node.settings = f'[gateway]\nlisten = "{gateway}"\n'
    async with cluster, trio.open_nursery() as tasks:
        async with connect(address, None) as first:
            root = (await first.tokens.create("root", ["admin"]))["token"]
        async with connect(address, root) as admin:
            tokens = {
                name: (await admin.tokens.create(name, GRANTS[name]))["token"] for name in GRANTS
            }
            command = [sys.executable, "-c", WORKER, address, tokens["flows"], tokens["kids"]]
            run = partial(trio.run_process, deliver_cancel=_kill)
            tasks.start_soon(run, command)

            await admin.publish("paid", b"")
            forged = await admin.start_workflow("kids/is_paid", headers={EVENT_HEADER: "0"})
            assert await forged.wait(timeout=LONG) is False

            await until(lambda: admin.groups(search="flow-start"))
            await admin.put(KEY, SECRET)
            await admin.delete(KEY)
            (run_id,) = await until(admin.queue("flows").find)
            await fails(admin.job("flows", run_id), SECRET)
            async with connect(address, tokens["reader"]) as reader:
                await _check_requests(admin, reader, run_id)
            shown = await _read_by_cli_and_http(cluster, gateway, tokens["reader"], run_id)
            assert SECRET not in shown
            assert KEY not in shown

            erasure_id = await admin.erasures.start(key=KEY)
            assert (await admin.erasures.wait(erasure_id, timeout=LONG))["state"] == "done"
            assert "[erased]" in await _read_by_cli_and_http(cluster, gateway, root, run_id)
        await cluster.kill("a")
        tasks.cancel_scope.cancel()
    files = [path for path in node.data_dir.rglob("*") if path.is_file()]
    assert [path for path in files if SECRET.encode() in path.read_bytes()] == []


async def _kill(process: trio.Process) -> None:
    process.kill()


async def _check_requests(admin: TrioClient, reader: TrioClient, run_id: int) -> None:
    _, *children = await admin.queue("kids").find()
    timeline = await reader.job("flows", run_id).timeline()
    assert timeline["is_redacted"]
    join = next(entry["number"] for entry in timeline["entries"] if entry["children"])
    requests: list[list[Any]] = [
        ["workflow.children", "flows", run_id, join],
        ["dlq.list", "job.flows"],
        ["dlq.show", "job.flows", run_id],
    ]
    for queue, job_id in [("flows", run_id), *(("kids", each) for each in children)]:
        requests += [[name, queue, job_id] for name in ("job.show", "job.wait", "workflow.show")]
        requests.append(["job.list", queue])
        await reader.job(queue, job_id).info()
    for name, *args in requests:
        assert SECRET in repr(await admin.request(name, args)), name
        shown = repr(await reader.request(name, args))
        assert SECRET not in shown, name
        assert KEY not in shown, name
    assert SECRET not in repr(await reader.request("events.read", [1, "hooks.job.>"]))
    for guess in (
        {"error": SECRET},
        {"text": SECRET},
        {"search": KEY},
        {"unique_key": f"flow/{KEY}"},
    ):
        assert await admin.request("job.find", ["flows", guess]), guess
        assert not await reader.request("job.find", ["flows", guess]), guess


async def _read_by_cli_and_http(cluster: RealCluster, gateway: str, token: str, run_id: int) -> str:
    command = [sys.executable, "-m", "cluster.cli", "workflow", "show", "flows", str(run_id)]
    environment = cluster.cli_environment() | {"TREMULA_TOKEN": token}
    shown = (await trio.run_process(command, env=environment, capture_stdout=True)).stdout

    async def get(path: str) -> bytes | None:
        url = f"http://{gateway}/api/v1/queues/flows/{path}"
        request = Request(url, headers={"Authorization": f"Bearer {token}"})
        try:
            with await trio.to_thread.run_sync(urlopen, request) as response:
                return bytes(response.read())
        except OSError:  # the gateway is still starting
            return None

    for path in ("jobs", f"jobs/{run_id}", f"runs/{run_id}"):
        shown += await until(partial(get, path))
    return shown.decode()
