"""Tests for the clients that a node uses to forward to another cluster."""

from pathlib import Path

import pytest
import trio

from cluster.features.forwarding.handler import TargetClients
from tests.harness.ports import HOST, free_ports
from tests.harness.processes import make_ca
from tremula.errors import Closed
from tremula.runtime.api.exceptions import TryAgain


@pytest.mark.parametrize(("renewed", "more"), [("token", "2"), ("ca.crt", "\n")])
async def test_renewed_credentials_apply_immediately(
    tmp_path: Path, renewed: str, more: str
) -> None:
    """Renewed credentials open a new client and close the old one, so it stops retrying with an
    expired token."""
    make_ca(tmp_path)
    (tmp_path / "token").write_text("1")
    settings = {
        "target_cluster": f"{HOST}:{free_ports().client}",  # nothing listens on this port
        "target_token_file": str(tmp_path / "token"),
        "target_ca": str(tmp_path / "ca.crt"),
        "target_certificate": None,
        "target_key": None,
    }
    async with trio.open_nursery() as nursery:
        clients = TargetClients(nursery)
        old = await clients.get(settings)
        assert await clients.get(settings) is old
        file = tmp_path / renewed
        file.write_text(file.read_text() + more)
        new = await clients.get(settings)
        assert new is not old
        with pytest.raises(Closed):
            await old.get("key")
        file.unlink()
        with pytest.raises(TryAgain, match=renewed):
            await (clients if renewed == "token" else TargetClients(nursery)).get(settings)
        if renewed != "token":
            assert await clients.get(settings) is new, "the previous TLS files stay in use"
        nursery.cancel_scope.cancel()
