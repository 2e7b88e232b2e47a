"""The gateway of a real node verifies an incoming webhook, publishes it once, and then responds."""

import hmac
import http.client
import json
import time
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest
import trio
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hooks.outgoing.address_guard import networks
from hooks.outgoing.http_client import Sender
from hooks.webhooks.verification import verification_problem
from tests.harness.ports import free_ports
from tests.harness.processes import RealCluster
from tests.harness.servers.receiver import LOOPBACK
from tests.harness.waiting import until

pytestmark = pytest.mark.slow

SECRET = "s3cret"
SHARED = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
BODY = b'{"ref": "refs/heads/main"}'
BOT = """
import json
from tremula import Effect, HookContext, hook, respond

@hook("chat.*")
def answer(context: HookContext) -> Effect | None:
    asked = json.loads(context.event.payload)["data"]["name"]
    return None if asked == "silence" else respond(context.event, f"{asked}, @everyone")
"""


async def test_a_webhook_is_published_once(tmp_path: Path) -> None:
    """A repeated request gets the same response. A request with one changed byte is rejected."""
    port = free_ports().client
    (tmp_path / "github.secret").write_text(f"{SECRET}\n")
    (tmp_path / "other.secret").write_text(SHARED)
    settings = f"""
[gateway]
listen = "127.0.0.1:{port}"

[[webhooks.incoming]]
path = "/hooks/github"
sender = "github"
secret_file = "{tmp_path}/github.secret"
topic = "github.>"

[[webhooks.incoming]]
path = "/hooks/cluster"
sender = "standard"
secret_file = "{tmp_path}/other.secret"
topic = "github.other"
"""

    def post(body: bytes, signed: bytes, path: str = "/hooks/github") -> tuple[int, bytes]:
        signature = hmac.digest(SECRET.encode(), signed, sha256).hex()
        headers = {
            "X-Hub-Signature-256": f"sha256={signature}",
            "X-GitHub-Event": "push",
            "Content-Type": "application/json",
        }
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
        try:
            connection.request("POST", path, body, headers)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    async with (
        RealCluster(tmp_path, ["a"], settings=settings) as cluster,
        cluster.client() as client,
    ):

        async def serves() -> bool:
            status = await cluster.status("a")
            return status is not None and status["gateway"]["problem"] is None

        await until(serves, "the gateway")
        responses = [
            await trio.to_thread.run_sync(post, *each)
            for each in ((BODY, BODY), (BODY, BODY), (BODY + b" ", BODY), (BODY, b""))
        ]
        assert [status for status, _ in responses] == [204, 204, 401, 401]
        assert responses[2] == responses[3]  # the response does not give the reason
        assert (await trio.to_thread.run_sync(post, BODY, BODY, "/hooks/other"))[0] == 404
        other = Sender(networks(LOOPBACK))  # another cluster verifies the URL before it sends
        url = f"http://127.0.0.1:{port}/hooks/cluster"
        assert await verification_problem(other, url, [SHARED]) is None
        await other.aclose()
        page = await client.read_events(1, pattern="github.>")
        (event,) = page.events
        assert event.topic == "github.push"
        assert json.loads(event.payload) == {"ref": "refs/heads/main"}
        assert event.headers == {"webhook-sender": "github", "webhook-event": "push"}


async def test_a_hook_replies_to_a_chat_command(tmp_path: Path) -> None:
    """The response has Discord's format, even if no handler replies.

    A repeated request creates no event.
    """
    port, key = free_ports().client, Ed25519PrivateKey.generate()
    (tmp_path / "discord.key").write_text(key.public_key().public_bytes_raw().hex())
    (tmp_path / "bot.py").write_text(BOT)
    settings = f"""
[gateway]
listen = "127.0.0.1:{port}"

[hooks]
modules = ["bot"]

[[webhooks.incoming]]
path = "/hooks/discord"
sender = "discord"
secret_file = "{tmp_path}/discord.key"
topic = "chat.command"
reply_within = "2500ms"
"""

    def command(name: str) -> Any:
        body = json.dumps({"type": 2, "id": name, "data": {"name": name}}).encode()
        sent = str(int(time.time()))
        headers = {
            "X-Signature-Timestamp": sent,
            "X-Signature-Ed25519": key.sign(sent.encode() + body).hex(),
            "Content-Type": "application/json",
        }
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
        try:
            connection.request("POST", "/hooks/discord", body, headers)
            return json.loads(connection.getresponse().read())
        finally:
            connection.close()

    async with (
        RealCluster(tmp_path, ["a"], settings=settings) as cluster,
        cluster.client() as client,
    ):

        async def serves() -> bool:
            status = await cluster.status("a")
            return status is not None and status["gateway"]["problem"] is None

        await until(serves, "the gateway")
        # Discord's time limit must not include the start of the hook.
        assert await client.emit_and_wait("chat.start", '{"data": {"name": ""}}', timeout="90s")
        responses = [
            await trio.to_thread.run_sync(command, name) for name in ("recall", "recall", "silence")
        ]
        first, _, silence = responses
        message = {"content": "recall, @everyone", "allowed_mentions": {"parse": []}}
        assert first == {"type": 4, "data": message}
        assert (silence["type"], silence["data"]["content"]) == (4, "No reply arrived in time.")
        page = await client.read_events(1, pattern="chat.command")
        assert len(page.events) == 2
