"""A real node shows the same report wherever an operator looks."""

import json
import shlex
from functools import partial
from typing import Any

import pytest
import trio

from tests.harness.cli_node import run_at
from tests.harness.waiting import until
from tests.tremula.workflows.workers import LONG, fails, working
from tremula import Run, workflow
from tremula.client import open_trio_client

pytestmark = pytest.mark.slow


async def wait_for_payment(run: Run) -> str:
    await run.wait_for_signal("paid")
    return run.id


async def cli(endpoint: str, *arguments: str) -> str:
    result = await trio.to_thread.run_sync(partial(run_at, endpoint, *arguments))
    assert result.code == 0, result
    return result.out + result.err


async def test_a_renamed_workflow_is_reported_and_each_remedy_works(endpoint: str) -> None:
    """One run is cancelled with the command of the report, and the other is taken over."""
    old = workflow("shop", name="order")(wait_for_payment)
    async with working(endpoint, old) as client:
        first, second = [await client.start_workflow(old, id=each) for each in "12"]
        for handle in (first, second):
            await until(lambda each=handle: is_suspended(client, each.id))

    async with working(endpoint, workflow("shop", name="purchase")(wait_for_payment)) as client:
        stuck = await until(lambda: stuck_of(client, first.id))
        findings = json.loads(await cli(endpoint, "doctor", "--json"))["findings"]
        (finding,) = (each for each in findings if each["check"] == "jobs")
        assert finding["detail"].endswith(stuck["detail"])
        assert finding["remedy"] == stuck["remedy"]
        for page in (
            ("job", "show", "shop", str(first.id)),
            ("workflow", "show", "shop", "order/1"),
        ):
            assert stuck["detail"] in await cli(endpoint, *page)

    renamed = workflow("sales", name="purchase", renamed_from="shop/order")(wait_for_payment)
    async with working(endpoint, renamed) as client:
        await until(lambda: has_moved(client, second.id))
        assert "jobs:" not in await cli(endpoint, "doctor")
        await client.job("shop", first.id).signal("paid")  # as a program with an old handle does
        assert await (await client.find_run(renamed, "1")).wait(timeout=LONG) == "1"

    async with working(endpoint, workflow("sales", name="other")(wait_for_payment)) as client:
        stuck = await until(lambda: stuck_of(client, second.id))
        _, *command = shlex.split(stuck["remedy"].rpartition(": ")[2])
        assert "1 cancelled" in await cli(endpoint, *command, "--yes")
        await fails(client.job("sales", second.id), "cancelled")


async def test_the_events_of_a_workflow_outlast_two_renames(endpoint: str) -> None:
    """Each is published while no worker runs, and is reported until one does."""

    async def start(run: Run, event: Any) -> None:
        started.append(run.id)

    async def has_group() -> bool:
        return "shop.one-start" in {each["name"] for each in await client.groups()}

    async def is_reported() -> bool:
        return "group shop.one-start: no worker starts runs" in await cli(endpoint, "doctor")

    started: list[str] = []
    async with working(endpoint, workflow("shop", name="one", on="orders")(start)) as client:
        await until(has_group)
        await client.publish("orders", b"", key="one")
        await until(lambda: started)
    async with open_trio_client(endpoint) as client:
        for former, name in (("one", "two"), ("two", "three")):
            await client.publish("orders", b"", key=name)
            await until(is_reported)
            renamed = partial(workflow, "shop", name=name, on="orders", renamed_from=former)
            with pytest.raises(TypeError, match="must name the consumer group"):
                renamed()(start)
            async with working(endpoint, renamed(group="shop.one-start")(start)):
                await until(lambda name=name: name in started)


async def is_suspended(client: Any, job_id: int) -> bool:
    return bool((await client.job("shop", job_id).timeline())["is_waiting"])


async def stuck_of(client: Any, job_id: int) -> dict[str, str] | None:
    stuck = (await client.job("shop", job_id).info()).get("stuck")
    return stuck if stuck and stuck["reason"] == "no_function" else None


async def has_moved(client: Any, job_id: int) -> bool:
    return (await client.job("shop", job_id).info())["name"] == "purchase"
