"""Hazards in veto functions."""

from pathlib import Path

import pytest

from tests.harness.cli_node import running_node
from tremula import open_client
from tremula.errors import Vetoed

RULES = """
from tremula import hook, put

@hook()
def sign(context, text: str):
    if text == "id":
        assert context.event_id == context.event_id
        return put(context.key, context.event_id)
    if text == "call":
        context.client.call("sign")
    return put(context.key, text + context.store.get("signature", str))
"""
CONFIG = """
[hooks]
modules = ["signing"]

[[hooks.veto]]
name = "sign"
keys = "notes/"
handler_id = "sign"
transform = true
on_failure = "allow"
timeout = "2s"
"""


@pytest.mark.slow
def test_a_rule_transforms_from_its_store_and_has_an_id_of_its_own(tmp_path: Path) -> None:
    """Its put is no blind write, and its read is no second effect. A hazard allows nothing."""
    (tmp_path / "signing.py").write_text(RULES)
    with running_node(tmp_path, CONFIG) as address, open_client(address) as client:
        client.put("signature", ", Ann")
        client.put("notes/1", "Thanks")
        note = client.get("notes/1")
        assert note is not None
        assert note.value == b"Thanks, Ann"
        for key in ("notes/2", "notes/3"):
            client.put(key, "id")
        assert client.get("notes/2", str) != client.get("notes/3", str)
        with pytest.raises(Vetoed, match="HazardError") as refusal:
            client.put("notes/4", "call")
        assert ".py" not in str(refusal.value)
