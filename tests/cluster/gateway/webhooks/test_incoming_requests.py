"""Requests of each sender, from the gateway's receiver to the event in the log."""

import asyncio
import json
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from urllib.parse import urlencode

import pytest
import trio
from starlette.requests import Request
from starlette.responses import Response

from cluster.core.config.gateway import Incoming, Settings
from cluster.gateway.protocol.headers import COMPLETE
from cluster.gateway.webhooks.incoming import Receiver
from hooks.webhooks.incoming_bodies import FORM, FORM_FIELDS_MAX, JSON, form_as_json
from simulation.node.workloads.webhooks.webhook_senders import draw_secret, headers_of, line_of
from tests.cluster.client_cluster import client_of, cluster_of
from tests.harness.paths import ROOT
from tremula.client import TrioClient
from tremula.errors import NoLeader
from tremula.events.event import Event

pytestmark = pytest.mark.idle_clock

SECRET = draw_secret(Random(1))
NOW = 1_700_000_000
PUSH = '{"ref": "refs/heads/main", "message": "a+b & 100% Jānis"}'


class Sender:
    """Signs requests like a service, and passes them to a receiver."""

    def __init__(self, client: TrioClient, incoming: Incoming) -> None:
        self.monotonic_s = 0.0
        self._client, self._kind = client, incoming.sender
        callers = SimpleNamespace(caller=lambda token: nullcontext(SimpleNamespace(client=client)))
        self.service: Any = SimpleNamespace(
            settings=Settings(), reserve_body_bytes=lambda size: None, callers=callers
        )
        self._receiver = Receiver(incoming, self.service, lambda: NOW, lambda: self.monotonic_s)

    async def post(
        self, text: str, headers: dict[str, str] | None = None, secret: str = SECRET
    ) -> Response:
        """Send a request. A body that is not JSON is labelled as a form."""
        body = text.encode()
        own = {"content-type": JSON if text.startswith("{") else FORM, **(headers or {})}
        signed = {**headers_of(self._kind, secret, 1, NOW, body), **own}
        lines = [(name.encode(), value.encode()) for name, value in signed.items()]

        async def read_body() -> dict[str, Any]:
            return {"type": "http.request", "body": body}

        scope = {"type": "http", "headers": lines, "client": ("127.0.0.9", 1), COMPLETE: True}
        return await self._receiver.receive(Request(scope, read_body))

    async def events(self) -> list[Event]:
        """Return the published events."""
        return list((await self._client.read_events(1, pattern=f"{self._kind}.>")).events)


@asynccontextmanager
async def sender_of(kind: str, folder: Path, **settings: Any) -> AsyncIterator[Sender]:
    """Run a node with a receiver that publishes to `KIND.>`."""
    (secret := folder / "secret").write_text(line_of(kind, SECRET))
    incoming = Incoming(path="/in", sender=kind, secret_file=secret, topic=f"{kind}.>", **settings)
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        yield Sender(client, incoming)


@pytest.mark.parametrize("nested", [False, True])
@pytest.mark.parametrize(
    ("headers", "body", "status", "topics"),
    [
        ({"x-github-event": "pull_request"}, "{}", 204, "github.pull_request"),
        ({"x-gitlab-event": "Push Hook"}, "{}", 204, "gitlab.Push-Hook"),
        ({}, '{"type": "customer.created"}', 204,
         "stripe.customer-created stripe.customer.created"),
        ({"x-shopify-topic": "orders/paid"}, "{}", 204, "shopify.orders-paid shopify.orders.paid"),
        ({"x-shopify-topic": "", "shopify-topic": "Product"}, "{}", 204, "shopify.Product"),
        ({}, '{"event": {"type": "app_mention"}}', 200, "slack.app_mention"),
        ({}, "command=%2Frecall", 200, "slack.command"),
        ({}, '{"type": 2}', 202, "discord.interaction"),
        ({}, '{"type": 1, "event": {"type": "ENTITLEMENT_CREATE"}}', 204,
         "discord.ENTITLEMENT_CREATE"),
        ({}, '{"type": "invoice.paid"}', 204, "standard.invoice-paid standard.invoice.paid"),
        ({}, "{}", 204, "standard.event"),
        ({}, '{"type": "a"}', 204, "hmac.event"),
    ],
)  # fmt: skip
async def test_topic_and_acknowledgement_of_each_sender(
    tmp_path: Path, headers: dict[str, str], body: str, status: int, topics: str, nested: bool
) -> None:
    """Each sender gets the empty response that it documents, and produces the manual's topic."""
    topic = topics.split()[-1 if nested else 0]
    async with sender_of(topic.partition(".")[0], tmp_path, nested_topics=nested) as sender:
        response = await sender.post(body, headers)
        (event,) = await sender.events()
    assert (response.status_code, response.body) == (status, b"")
    assert (event.topic, event.payload) == (topic, body.encode())
    manual = ROOT / "docs/reference/webhooks.md"
    assert f"`{topic}`" in manual.read_text()


@pytest.mark.parametrize(
    ("kind", "decodes", "body", "topic", "payload"),
    [
        ("github", None, urlencode({"payload": PUSH}), "github.paid", PUSH),
        ("github", None, PUSH, "github.paid", None),
        ("github", False, urlencode({"payload": PUSH}), "github.paid", None),
        ("slack", None, "payload=%7B%7D", "slack.command", None),
        ("slack", True, "command=%2Fa&text=", "slack.command", '{"command": "/a", "text": ""}'),
        ("slack", True, 'payload={"type":"shortcut"}', "slack.shortcut", '{"type":"shortcut"}'),
    ],
)
async def test_forms_are_published_as_json(
    tmp_path: Path, kind: str, decodes: bool | None, body: str, topic: str, payload: str | None
) -> None:
    """GitHub's forms are decoded by default, and others on request. JSON is never decoded."""
    async with sender_of(kind, tmp_path, decode_forms=decodes) as sender:
        await sender.post(body, {"content-type": FORM})
        (event,) = await sender.events()
    assert (event.topic, event.payload.decode()) == (topic, payload or body)
    assert event.content_type == (JSON if payload else FORM)


@pytest.mark.parametrize("kind", ["github", "slack"])
def test_a_large_body_is_parsed_off_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """Unquoting a large form, or parsing large JSON, takes longer than other requests may wait."""
    (secret := tmp_path / "secret").write_text(line_of(kind, SECRET))
    incoming = Incoming(path="/in", sender=kind, secret_file=secret, topic=f"{kind}.>")
    encode = urlencode if kind == "github" else json.dumps
    publish = Mock(side_effect=NoLeader())
    monkeypatch.setattr("cluster.gateway.webhooks.incoming.publish_once", publish)
    sender = Sender(Mock(), incoming)
    with ThreadPoolExecutor(1) as pool:
        sender.service.decoder = Mock(wraps=pool)
        asyncio.run(sender.post(encode({"payload": PUSH * 1_000})))
    sender.service.decoder.submit.assert_called_once()
    publish.assert_called_once()
    assert form_as_json(urlencode({"payload": PUSH * 1_000}).encode()) == PUSH.encode() * 1_000
    assert form_as_json(b"a=&" * FORM_FIELDS_MAX) is None


async def test_two_shops_with_equal_bodies_are_two_events(tmp_path: Path) -> None:
    """Each event names its shop, and has no signature. A retry is still a duplicate."""
    shops = ["a.myshopify.com", "b.myshopify.com"]
    async with sender_of("shopify", tmp_path) as sender:
        for shop in shops * 2:
            await sender.post("{}", {"x-shopify-shop-domain": shop})
        events = await sender.events()
    own = {"webhook-sender": "shopify", "webhook-event": "paid"}
    assert [event.headers for event in events] == [
        {**own, "x-shopify-shop-domain": shop} for shop in shops
    ]


@pytest.mark.parametrize(("keys", "count"), [("", 3), ("abc", 3), ("aba", 2)])
async def test_only_an_idempotency_key_merges_requests_of_an_hmac_sender(
    tmp_path: Path, keys: str, count: int
) -> None:
    """A door is opened, closed and opened."""
    async with sender_of("hmac", tmp_path) as sender:
        for number, state in enumerate(("open", "closed", "open")):
            headers = {"idempotency-key": keys[number : number + 1]}
            assert (await sender.post(f'{{"door": "{state}"}}', headers)).status_code == 204
        assert len(await sender.events()) == count


async def test_url_checks_are_acknowledged_and_not_published(tmp_path: Path) -> None:
    """Slack's certificate check needs no signature, and Discord's ping gets a content type."""
    async with sender_of("slack", tmp_path) as sender:
        response = await sender.post("ssl_check=1&token=a", secret="unsigned")
        assert (response.status_code, response.body, await sender.events()) == (200, b"", [])
    async with sender_of("discord", tmp_path) as sender:
        response = await sender.post('{"type": 0}')
        assert (response.status_code, response.headers["content-type"]) == (204, JSON)
        assert await sender.events() == []


async def test_unanswered_autocomplete_gets_no_choices(tmp_path: Path) -> None:
    """Discord accepts only response type 8 for an autocomplete interaction."""
    async with sender_of("discord", tmp_path, reply_within=100) as sender:
        response = await sender.post('{"type": 4}')
    assert json.loads(bytes(response.body)) == {"type": 8, "data": {"choices": []}}


@pytest.mark.slow
async def test_github_gets_its_response_within_ten_seconds(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A longer `reply_within` is reduced, with a warning."""
    async with sender_of("github", tmp_path, reply_within=60_000) as sender:
        with trio.fail_after(10):
            assert (await sender.post("{}")).status_code == 204
    assert "reply_within is reduced to 9000 ms" in caplog.text


async def test_failed_github_delivery_is_logged_with_its_id(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """GitHub does not retry after a 503, so the operator has to find the delivery."""
    async with sender_of("github", tmp_path, token_file=tmp_path / "missing") as sender:
        assert (await sender.post("{}", {"x-github-delivery": "72d3"})).status_code == 503
    assert "github does not retry" in caplog.messages[-1]
    assert "72d3" in caplog.messages[-1]


async def test_bad_signatures_are_logged_once_a_minute(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The first is logged at once, and the next line counts those in between."""
    async with sender_of("github", tmp_path) as sender:
        for sender.monotonic_s in (0, 1, 2, 59, 60):
            assert (await sender.post("{}", secret="wrong")).status_code == 401
    line = "/in: refused a webhook from 127.0.0.9: the signature matches no secret in secret_file"
    assert caplog.messages == [line, f"{line} (4 times since the last report)"]
