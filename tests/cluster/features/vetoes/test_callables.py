"""Tests that a veto function that did not run rejects writes, even with `on_failure = "allow"`."""

from pathlib import Path

import pytest

from tests.harness.cli_node import running_node
from tremula.client.blocking import open_client
from tremula.errors import Vetoed

RULES = """
from tremula import Veto, hook

async def refuse(context):
    if context.payload()["value"] == "bad":
        raise Veto("bad value")

def refuse_lazily(context):
    yield
    raise Veto("bad value")

wrapped = hook(name="wrapped")(lambda context: refuse(context))
lazy = hook(name="lazy")(lambda context: refuse_lazily(context))
"""
RULE = """
[[hooks.veto]]
name = "{0}"
keys = "{0}/"
handler_id = "{0}"
timeout = "2s"
on_failure = "{1}"
"""


@pytest.mark.slow
def test_rule_that_did_not_run_rejects_the_write(tmp_path: Path) -> None:
    """A coroutine returned by a rule is awaited, and a returned generator rejects the write."""
    (tmp_path / "veto_kinds.py").write_text(RULES)
    rules = RULE.format("wrapped", "refuse") + RULE.format("lazy", "allow")
    with (
        running_node(tmp_path, f'[hooks]\nmodules = ["veto_kinds"]\n{rules}') as address,
        open_client(address) as client,
    ):
        client.put("wrapped/1", "good")
        with pytest.raises(Vetoed, match="bad value"):
            client.put("wrapped/1", "bad")
        with pytest.raises(Vetoed, match="has not run"):
            client.put("lazy/1", "good")
