"""Features for web pages: stream tickets, finite streams and cross-origin requests."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

import pytest
from websockets.sync.client import connect

from cluster.core.config.gateway import browser_origin
from cluster.gateway.requests.route_call import PREFIX
from tests.cluster.core.access.providers import ISSUER, PUBLIC, signed_token
from tests.cluster.gateway.http_client import Api
from tests.cluster.gateway.ui.browser import Page
from tests.harness.cli_node import running_node
from tests.harness.gateways import gateway_process
from tests.harness.ports import free_port_numbers
from tremula import Client, open_client
from tremula.client import ClientOptions

JWT = f'[jwt]\nissuer = "{ISSUER}"\nkeys = "idp.pem"\nalgorithm = "ES256"\n'


class Site(NamedTuple):
    """A node with tokens, and a gateway that has another origin under the name localhost."""

    api: Api
    admin: Client
    log: Path

    def token(self, name: str, *grants: str, **options: Any) -> str:
        """Create a token."""
        return str(self.admin.tokens.create(name, grants, **options)["token"])

    def ticket(self, token: str, pattern: str, **fields: Any) -> Any:
        """Return the response to a request for a ticket."""
        body = {"pattern": pattern, **fields}
        return self.api("POST", "/tickets", body, Authorization=f"Bearer {token}").json

    def status(self, ticket: str, pattern: str) -> int:
        """Return the status with which a stream would start."""
        return self.api("HEAD", f"/events/stream?pattern={pattern}&ticket={ticket}").status


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """Run the site. No ticket may appear in its request log or in the data directory."""
    folder, (port,) = tmp_path_factory.mktemp("site"), free_port_numbers(1)
    (folder / "idp.pem").write_bytes(PUBLIC)
    options = (
        "--verbose", "--cors-origin", f"http://LocalHost:{port}", "--limit", "callers_max=2",
        "--limit", "refusals_per_s_max=1000",
    )  # fmt: skip
    with running_node(folder, JWT) as endpoint, (folder / "log").open("wb") as log:
        operator = ClientOptions(token=(folder / "data/operator-token").read_text().strip())
        with (
            open_client(endpoint, options=operator) as admin,
            gateway_process(endpoint, f"127.0.0.1:{port}", *options, stderr=log),
        ):
            admin.tokens.create("first", ["observe"])
            yield Site(Api(port), admin, folder / "log")
    assert "Traceback" not in (folder / "log").read_text()
    assert not [
        each for each in folder.rglob("*") if each.is_file() and b"trt_" in each.read_bytes()
    ]


@pytest.mark.slow
def test_a_ticket_allows_only_its_stream(site: Site) -> None:
    """A ticket allows less than its token, and works regardless of who issued it."""
    token = site.token("narrow", "topics.read:shop.>", "keys.read:")
    assert site.ticket(token, ">")["status"] == 403
    assert site.ticket(token, "shop.a", lifetime_ms=3_600_001)["status"] == 400
    assert site.api("POST", "/tickets", {"pattern": "shop.a"}).status == 401
    for ticket in (
        site.ticket(token, "shop.a.*")["ticket"],
        site.ticket(signed_token(roles=["admin"]), "shop.a.*")["ticket"],
        site.admin.tokens.create_ticket("shop.a.*", expires="1m")["ticket"],
    ):
        patterns = ("shop.a.*", "shop.a.b", "shop.b", "shop.>", "shop..")
        assert [site.status(ticket, each) for each in patterns] == [200, 200, 403, 403, 400]
        assert site.ticket(ticket, "shop.a.*")["status"] == 403
        for path in ("/kv/a", "/whoami", "/health", "/events?pattern=shop.a.b"):
            assert site.api("GET", path, Authorization=f"Bearer {ticket}").status == 403
        assert site.api("GET", f"/kv/a?ticket={ticket}").status == 400
    for wrong in (token, "trt_x", ""):
        assert site.status(wrong, "shop.a") == 401


def test_a_ticket_allows_only_its_keys(site: Site) -> None:
    """A stream has to select an allowed key. A token for some keys can share just those."""
    token = site.token("rooms", "topics.read:room", "keys.read:a/")
    one = site.ticket(token, "room", key="42")["ticket"]
    some = site.admin.tokens.create_ticket("room", key_prefix="42")["ticket"]
    selections = ("room&key=42", "room&key=421", "room&key=4", "room")
    assert [site.status(one, each) for each in selections] == [200, 403, 403, 403]
    assert [site.status(some, each) for each in selections] == [200, 200, 403, 403]
    assert site.ticket(token, "room", key="a", key_prefix="a")["status"] == 400
    assert site.ticket(token, "hooks.kv.*", key="b/1")["status"] == 403
    watch = site.ticket(token, "hooks.kv.*", key_prefix="a/1")["ticket"]
    for prefix, status in (("a/12", 200), ("a/", 403)):
        assert site.api("HEAD", f"/events/stream?prefix={prefix}&ticket={watch}").status == status


@pytest.mark.slow
def test_a_ticket_ends_with_its_token(site: Site) -> None:
    """Expiry, fewer grants, rotation and revocation all apply to it."""
    tokens = site.admin.tokens
    brief = site.ticket(site.token("brief", "topics.read:a", expires="1m"), "a")
    assert brief["expires_ms"] == tokens.info("brief")["expires_ms"]
    jwt = site.ticket(signed_token(roles=["reader"], exp=brief["expires_ms"] // 1000), "a")
    assert jwt["expires_ms"] <= brief["expires_ms"] + 30_000
    for name, end, status in (
        ("changed", lambda: tokens.change("changed", ["observe"]), 403),
        ("rotated", lambda: tokens.rotate("rotated", overlap="0s"), 401),
        ("revoked", lambda: tokens.revoke("revoked"), 401),
    ):
        ticket = site.ticket(site.token(name, "topics.read:a"), "a")["ticket"]
        after = site.admin.publish("a", b"") - 1
        with connect(f"ws://127.0.0.1:{site.api.port}{PREFIX}/events/stream?ticket={ticket}") as ws:
            ws.send(json.dumps({"subscribe": {"id": 1, "pattern": "a", "after": after}}))
            messages = (each for each in map(json.loads, ws) if "bookmark" not in each)
            assert "event" in next(messages)
            end()
            assert "error" in next(messages)
        assert site.status(ticket, "a") == status


def test_long_jwts(site: Site) -> None:
    """A JWT with 300 groups works. A longer one is refused with the reason, in the log too."""

    def whoami(groups: int) -> Any:
        token = signed_token(groups=[str(UUID(int=each)) for each in range(groups)])
        return site.api("GET", "/whoami", Authorization=f"Bearer {token}")

    assert whoami(300).json["principal"] == "jwt:ann"
    for _ in range(2):
        refused = whoami(400)
        assert (refused.status, "the limit is 16384" in refused.json["detail"]) == (401, True)
    assert site.log.read_text().count("refused a token") == 1


def test_tickets_do_not_displace_tokens(site: Site) -> None:
    """More of them are in use than `callers_max`. A binary message closes none of the sockets."""
    url = f"ws://127.0.0.1:{site.api.port}{PREFIX}/events/stream?ticket="
    one, two, three = (url + site.admin.request("ticket.create", ["a"])["ticket"] for _ in range(3))
    with connect(one), connect(two), connect(three) as ws:
        assert "ticket" in site.ticket(site.token("beside", "topics.read:a"), "a")
        for _ in range(2):
            ws.send(b"\xff")
            assert json.loads(ws.recv())["error"]["kind"] == "malformed"


@pytest.mark.parametrize(
    ("entry", "origin"),
    [
        ("https://App.Example.com:443", "https://app.example.com"),
        ("http://a.example:080", "http://a.example"),
        ("http://a.example:443", "http://a.example:443"),
        ("http://a.example:", "http://a.example"),
        ("http://[0:0:0:0:0:0:0:1]:3000", "http://[::1]:3000"),
        *((each, None) for each in (
            "https://ann@a.example", "https://a.example:x", "https://a.example:99999", "http://:80",
            "https://bücher.example", "http://[::1", "https://a.example,b.example", "http://1.2.3.999",
        )),
    ],
)  # fmt: skip
def test_origins_are_normalized(entry: str, origin: str | None) -> None:
    """An entry becomes what a browser sends, or is known never to match."""
    assert browser_origin(entry) == origin


@pytest.mark.slow
def test_event_source_in_a_browser(site: Site, browser: Page) -> None:
    """From another origin, a plain EventSource reads on across tickets without a gap."""
    api, token = f"http://127.0.0.1:{site.api.port}{PREFIX}", site.token("page", "topics.read:live")
    browser.open(f"http://localhost:{site.api.port}/livez")
    browser.wait_for("ok")
    headers = {"Authorization": f"Bearer {token}", "traceparent": "00", "sentry-trace": "1"}
    fetch = f"fetch('{api}/whoami', {json.dumps({'headers': headers})})"
    assert browser.evaluate(f"{fetch}.then((response) => response.status)") == 200

    example = Path(__file__).with_name("event_source.js").read_text()
    example = example.replace("{ pattern }", "{ pattern, lifetime_ms: lifetimes.shift() }")
    browser.evaluate(f"var seen = [], lifetimes = [500]; {example.replace('2000', '0')}")
    browser.evaluate(f"follow('{api}', '{token}', 'live', (event) => seen.push(event.revision))")
    first = site.admin.publish("live", b"")
    # Reading the page also collects the requests that failed.
    browser.wait_until(
        lambda: browser.text() and any("401" in each for each in browser.failed_requests)
    )
    second = site.admin.publish("live", b"")
    browser.wait("seen.length >= 2")
    assert browser.evaluate("seen") == [first, second]
