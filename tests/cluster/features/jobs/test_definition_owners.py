"""Only its owner changes a job's definition, with the grant that workers have always had."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.harness.cli_node import running_node
from tests.harness.waiting import until
from tremula import ClientOptions, Forbidden, job, open_trio_client


@asynccontextmanager
async def working(address: str, token: str, names: str, key: str) -> AsyncIterator[Any]:
    function = job("shared", names, key=key)(lambda job: job.key)
    async with (
        open_trio_client(address, options=ClientOptions(token=token)) as client,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(client.work, "shared", [function])
        yield client
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_another_team_cannot_change_a_definition(tmp_path: Path, caplog: Any) -> None:
    """That holds for a name inside a pattern, and while the owner is down, until it is revoked."""
    with running_node(tmp_path) as address:
        async with open_trio_client(address) as anonymous:
            token = (await anonymous.tokens.create("admin", ["admin"]))["token"]
        async with open_trio_client(address, options=ClientOptions(token=token)) as admin:
            a, b = [
                (await admin.tokens.create(team, ["jobs.work:shared"]))["token"] for team in "ab"
            ]

            async def key_of(handle: Any) -> str:
                return await handle.wait(timeout="90s")

            async def is_idle() -> bool:
                return not (await admin.queue("shared").info())["workers"]

            early = await admin.submit("shared", "send.sms")
            async with working(address, a, "send.*", "a"):
                assert await key_of(early) == "a"
            await until(is_idle)
            async with working(address, b, "send.sms", "b") as other:
                assert await key_of(await admin.submit("shared", "send.sms")) == "a"
                assert '"send.sms" belongs to token:a' in caplog.text
                with pytest.raises(Forbidden):
                    await other.request("queue.prune", ["shared"])
            await until(is_idle)
            await admin.tokens.revoke("a")
            async with working(address, b, "send.sms", "b"):
                await key_of(await admin.submit("shared", "send.sms"))  # it has registered by then
                assert await key_of(await admin.submit("shared", "send.sms")) == "b"
                assert await admin.request("queue.prune", ["shared"]) == 1
                assert len(await admin.request("queue.definitions", ["shared"])) == 1
