"""Hooks on keys in real processes: a function in a worker, and a command on the node."""

import json
from pathlib import Path

import pytest

from tests.harness.cli_node import running_node
from tests.harness.waiting import until_sync
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import open_client

APP = """
from dataclasses import dataclass
from tremula import Change, hook, increment

@dataclass
class Account:
    balance: int = 0

async def zero(context):
    context.store.put("total", 0)
    context.store.increment("resets")

@hook(keys="accounts/", on_reset=zero)
def total(context, change: Change[Account]):
    new, old = change.new or Account(), change.old or Account()
    return increment("total", new.balance - old.balance)
"""
COMMAND = """
[[hooks.handlers]]
name = "export"
type = "shell"
keys = "accounts/a"
on_reset = true
command = "sh -c 'cat >> {path}'"
"""


@pytest.mark.slow
def test_a_worker_and_a_command_get_the_keys(tmp_path: Path) -> None:
    """The worker starts after the keys were written."""
    (tmp_path / "app.py").write_text(APP)
    exported = tmp_path / "exported"
    with (
        running_node(tmp_path, COMMAND.format(path=exported)) as address,
        open_client(address) as client,
    ):
        for name in "abc":
            client.put(f"accounts/{name}", {"balance": 5})
        until_sync(
            lambda: exported.exists() and "accounts/a" in exported.read_text().partition("\n")[2]
        )
        with WorkerProcess(address, tmp_path, *SUPERVISED, "app"):
            until_sync(lambda: getattr(client.get("total"), "value", None) == b"15")
            revision = client.delete("accounts/a")
            assert revision
            for name in ("total", "export"):
                assert client.wait_handled(name, revision, timeout="90s").state == "done"
            assert getattr(client.get("total"), "value", None) == b"10"
            client.hooks.resync("total")
            until_sync(lambda: client.hooks.info("total")["lag"] == 0)
            assert (client.get("total", int), client.get("resets", int)) == (10, 2)
    assert json.loads(exported.read_text().splitlines()[0])["type"] == "hooks.group.reset"
    data = json.loads(exported.read_text().splitlines()[-1])["data"]
    assert (data["key"], data["reason"], data["value"]) == ("accounts/a", "deleted", None)
    assert json.loads(data["old_value"]) == {"balance": 5}
