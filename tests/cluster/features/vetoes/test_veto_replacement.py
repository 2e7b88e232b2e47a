"""A veto rule does not fail because the timeout of other code has replaced its process."""

from pathlib import Path

import pytest

from tests.harness.cli_node import running_node
from tests.harness.waiting import until_sync
from tremula import open_client

SETTINGS = """
[hooks]
modules = ["app"]
[[hooks.veto]]
name = "check"
keys = "orders/"
handler_id = "check"
timeout = "2s"
"""
APP = """
import pathlib, time
from tremula import hook, on_startup
folder = pathlib.Path(__file__).parent

@on_startup
def connect():
    if (folder / "started").exists():
        (folder / "restarted").touch()
        time.sleep(2.5)  # sleep: a start-up that outlasts the rule's timeout
    (folder / "started").touch()

@hook()
def check(context): pass

@hook("slow", timeout="500ms", max_attempts=1, start="earliest")
def overruns(context): time.sleep(60)  # sleep: code that overruns
"""


@pytest.mark.slow
def test_a_write_waits_for_the_successor(tmp_path: Path) -> None:
    """The rule's timeout begins when its code can run."""
    (tmp_path / "app.py").write_text(APP)
    with running_node(tmp_path, SETTINGS) as address, open_client(address) as client:
        revision = client.publish("slow", b"")
        until_sync((tmp_path / "restarted").exists)
        assert client.put("orders/1", b"", timeout="1m") > revision
