"""A fake server for the part of Telegram's bot API that a bot needs (core.telegram.org/bots/api).

An update is redelivered until `getUpdates` is called with an offset beyond its id.
"""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Condition, Thread
from typing import Any, Final

from tests.harness.waiting import until

TOKEN: Final = "123:abc"
CHAT: Final = 7
LONG_POLL_S_MAX: Final = 2.0  # cap on a long poll's timeout
TEXT_CHARS_MAX: Final = 4096  # characters per message


class Telegram(ThreadingHTTPServer):
    """One chat with one bot."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Request)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.sent_messages: list[str] = []
        self._updates: list[dict[str, Any]] = []
        self._number = 1_000
        self.faults: list[bytes] = []  # raw responses that replace the next ones
        self._changed = Condition()

    def queue_user_message(self, text: str) -> None:
        """Queue a message from the user to the bot."""
        with self._changed:
            self._number += 1
            sender = {"id": CHAT, "is_bot": False, "first_name": "A"}
            message = {
                "message_id": self._number,
                "from": sender,
                "chat": {"id": CHAT, "type": "private"},
                "date": int(time.time()),
                "text": text,
            }
            self._updates.append({"update_id": self._number, "message": message})
            self._changed.notify_all()

    async def until_sent(self, text: str) -> None:
        """Wait until the bot has sent `text`."""

        async def check() -> bool:
            return text in self.sent_messages

        await until(check, f"the bot says {text!r}")

    def respond(self, method: str, arguments: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        """Return the status and body for a request."""
        if method == f"/bot{TOKEN}/sendMessage" and arguments["chat_id"] == CHAT:
            if not 0 < len(arguments["text"]) <= TEXT_CHARS_MAX:
                return 400, {"ok": False, "error_code": 400, "description": "message is too long"}
            self.sent_messages.append(arguments["text"])
            return 200, {"ok": True, "result": {"message_id": 1, "text": arguments["text"]}}
        if method == f"/bot{TOKEN}/getUpdates":
            with self._changed:
                offset = arguments.get("offset", 0)
                self._updates = [each for each in self._updates if each["update_id"] >= offset]
                if not self._updates:
                    self._changed.wait(min(arguments.get("timeout", 0), LONG_POLL_S_MAX))
                return 200, {"ok": True, "result": list(self._updates)}
        return 404, {"ok": False, "error_code": 404, "description": "Not Found"}


class _Request(BaseHTTPRequestHandler):
    server: Telegram

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.server.faults:
            self.wfile.write(self.server.faults.pop(0))
            return
        status, response = self.server.respond(self.path, body)
        data = json.dumps(response).encode()
        try:
            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)
        except BrokenPipeError:
            pass  # the bot exited during a long poll; its updates are redelivered

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the request log."""


@contextmanager
def telegram() -> Iterator[Telegram]:
    """Run a server in a background thread."""
    with Telegram() as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
