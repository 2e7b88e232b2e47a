"""Veto functions under `strict`."""

from pathlib import Path

import pytest

from tests.harness.cli_node import running_node
from tremula import open_client
from tremula.errors import Vetoed

RULES = """
from tremula import HazardError, Veto, hook, put

@hook()
def sign(context, text: str):
    if text == "id":
        try:
            context.event_id
        except HazardError as error:
            raise Veto(error.kind)
    return put(context.key, text + context.store.get("signature", str))
"""
CONFIG = """
[hooks]
runtime = "declared"
strict = true
modules = ["signing"]

[[hooks.veto]]
name = "sign"
keys = "notes/"
handler_id = "sign"
transform = true
timeout = "2s"
"""


@pytest.mark.slow
def test_a_rule_transforms_from_its_store_but_has_no_event_id(tmp_path: Path) -> None:
    """Its put is no blind write, and its read is no second effect."""
    (tmp_path / "signing.py").write_text(RULES)
    with running_node(tmp_path, CONFIG) as address, open_client(address) as client:
        client.put("signature", ", Ann")
        client.put("notes/1", "Thanks")
        note = client.get("notes/1")
        assert note is not None
        assert note.value == b"Thanks, Ann"
        with pytest.raises(Vetoed, match="id_in_veto_rule"):
            client.put("notes/2", "id")
