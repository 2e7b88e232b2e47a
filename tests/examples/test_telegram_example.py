"""The Telegram poller of examples/memory against a server that fails."""

import runpy
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from tests.examples.telegram import TOKEN, telegram
from tests.harness.paths import ROOT

OK = b"HTTP/1.1 200 OK\r\n"
FAULTS = [
    OK + b'Content-Length: 99\r\n\r\n{"ok": tr',
    OK + b"Transfer-Encoding: chunked\r\n\r\n9\r\n{",
    OK + b'\r\n{"ok": tr',
    OK + b"\r\n<html>\xff",
    OK + b'\r\n{"ok": false}',
    OK + b"\r\nnull",
    b"HTTP/1.1 502 Bad Gateway\r\n\r\n",
    b"HTT",
    b"",
]


class Published(BaseException):
    """Ends the poller's endless loop."""


def test_poller_survives_broken_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    """It pauses after each truncated, malformed or failed response, and then gets the message."""

    def publish(topic: str, payload: str, message_id: str) -> None:
        raise Published(payload)

    pauses: list[float] = []
    with telegram() as server:
        monkeypatch.setenv("TELEGRAM_API", server.url)
        monkeypatch.setenv("TELEGRAM_TOKEN", TOKEN)
        server.faults = [*FAULTS]
        server.queue_user_message("hello")
        fetch = runpy.run_path(str(ROOT / "examples/memory/chat.py"))["fetch"]
        fetch.__globals__["time"] = SimpleNamespace(sleep=pauses.append)
        fetch.__globals__["open_client"] = lambda: nullcontext(SimpleNamespace(publish=publish))
        with pytest.raises(Published, match="hello"):
            fetch()
    assert len(pauses) == len(FAULTS)
