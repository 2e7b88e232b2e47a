"""The schedules of functions on a real node. tests/hooks/schedules has their rules."""

from pathlib import Path
from typing import Any

import pytest
import trio

from tests.harness.cli_node import running_node
from tests.harness.waiting import until, until_sync
from tremula import ClientOptions, job, open_client, open_trio_client

RULE = """
[[hooks.veto]]
name = "closed"
operations = ["job"]
require = "event.topic != 'vetoed'"
"""


@pytest.mark.slow
async def test_a_refused_schedule_is_reported(tmp_path: Path, caplog: Any) -> None:
    """The worker still registers its function, and needs no grant for schedules."""
    cases = {
        "narrow": ("@daily", "jobs.submit"),
        "vetoed": ("@daily", 'the veto rule "closed"'),
        "invalid": ("61 * * * *", "bad minute"),
        "valid": ("@daily", ""),
    }

    async def work(address: str, token: str, name: str, when: str) -> None:
        function = job(name, name=name, schedule=when, key="k")(lambda job: job.key)
        async with open_trio_client(address, options=ClientOptions(token=token)) as client:
            await client.work(name, [function])

    with running_node(tmp_path, RULE) as address:
        async with open_trio_client(address) as anonymous:
            options = ClientOptions(token=(await anonymous.tokens.create("a", ["admin"]))["token"])
        async with (
            open_trio_client(address, options=options) as admin,
            trio.open_nursery() as tasks,
        ):
            for name, (when, _) in cases.items():
                grants = [
                    f"jobs.work:{name}",
                    *([] if name == "narrow" else [f"jobs.submit:{name}"]),
                ]
                token = (await admin.tokens.create(name, grants))["token"]
                tasks.start_soon(work, address, token, name, when)
            await until(lambda: all(text in caplog.text for _, text in cases.values()))
            assert await (await admin.submit("narrow", "narrow")).wait(timeout="60s") == "k"
            (schedule,) = await until(admin.schedules.list)
            assert (schedule["name"], schedule["actor"]) == ("valid:valid", "token:valid")
            tasks.cancel_scope.cancel()


@pytest.mark.slow
def test_a_schedule_ends_with_the_last_function_of_a_node(tmp_path: Path) -> None:
    """The node's own code is exempt from veto rules."""
    module = tmp_path / "code/ticks.py"
    module.parent.mkdir()
    module.write_text(
        "from tremula import job, put\n"
        "@job('ticks', schedule='1s')\ndef vetoed(job): return [put('ran', 'yes')]\n"
    )
    config = f'[hooks]\ndirectory = "code"\n{RULE}'
    with running_node(tmp_path, config) as address, open_client(address) as client:
        until_sync(lambda: client.get("ran"))
        module.unlink()
        until_sync(lambda: not client.schedules.list())
