"""The HTTP server for a relay's metrics."""

import socket

import httpx
import pytest

from tests.harness.ports import HOST, free_port_numbers
from tremula.outbox import OutboxError
from tremula.outbox.metrics import serve_metrics


def test_a_scrape_fails_only_while_the_database_does() -> None:
    """A silent connection holds up neither a scrape nor the end, and a taken port is an error."""
    (port,) = free_port_numbers(1)
    address = f"{HOST}:{port}"
    texts: list[str] = []

    def collect() -> str:
        if not texts:
            raise OutboxError("the database is down")
        return texts[0]

    with socket.socket() as silent, serve_metrics(address, collect):
        silent.connect((HOST, port))
        assert httpx.get(f"http://{address}/metrics", trust_env=False).status_code == 503
        texts.append("rows 1\n")
        assert httpx.get(f"http://{address}/metrics", trust_env=False).text == "rows 1\n"
        with pytest.raises(OutboxError, match="cannot serve"), serve_metrics(address, collect):
            pass
