"""Tests for authorization over HTTP. Callers never inherit the gateway's rights."""

import json
from collections.abc import Iterator
from datetime import UTC, datetime
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect
from websockets.typing import Subprotocol

from cluster.core.access.operator_token import FILE
from cluster.core.security.certs import create_ca, issue
from cluster.gateway.requests.route_call import PREFIX
from tests.harness.cli_node import running_node
from tests.harness.gateways import TIMEOUT_S, gateway_process
from tests.harness.ports import free_port_numbers
from tremula.net.identity import HolderKind


class SecuredGateway(NamedTuple):
    """A gateway with a client certificate, in front of a cluster that has a token."""

    port: int
    operator: str
    token: str  # reads the keys below app/
    log: Path


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredGateway]:
    """Run a gateway whose certificate has full access to the cluster."""
    folder = tmp_path_factory.mktemp("guarded")
    now = datetime.now(UTC)
    create_ca(folder, "test", now)
    issue(folder, "solo", kind=HolderKind.NODE, hosts=("127.0.0.1",), days=1, now=now)
    issue(folder, "web", kind=HolderKind.CLIENT, hosts=(), days=1, now=now)
    tls = '[tls]\nca = "ca.crt"\ncertificate = "solo.crt"\nkey = "solo.key"\n'
    (port,) = free_port_numbers(1)
    files = {"--ca": "ca.crt", "--certificate": "web.crt", "--key-file": "web.key"}
    options = [word for name, file in files.items() for word in (name, str(folder / file))]
    log = folder / "gateway.log"
    with (
        running_node(folder, tls) as endpoint,
        log.open("wb") as stderr,
        gateway_process(endpoint, f"127.0.0.1:{port}", "--verbose", *options, stderr=stderr),
    ):
        # Until the first token exists, every caller has the certificate's rights.
        assert send_request(port, "PUT", "/kv/app/a", None, b"1")[0] == 200
        wanted = {"name": "reader", "grants": ["keys.read:app/", "topics.read:>"]}
        status, created = send_request(port, "POST", "/tokens", None, json.dumps(wanted).encode())
        assert (status, created.get("is_first")) == (200, True), created
        yield SecuredGateway(
            port, (folder / "data" / FILE).read_text().strip(), created["token"], log
        )


def send_request(
    port: int, method: str, path: str, token: str | None = None, body: bytes | None = None
) -> tuple[int, Any]:
    """Return the status and the body, which is decoded if it is JSON."""
    connection = HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
    headers = {} if token is None else {"Authorization": f"Bearer {token}"}
    connection.request(method, PREFIX + path, body, headers)
    response = connection.getresponse()
    content = response.read()
    connection.close()
    is_json = "json" in response.headers["Content-Type"]
    return response.status, json.loads(content) if is_json else content


@pytest.mark.slow
def test_callers_do_not_have_the_rights_of_the_gateway(guarded: SecuredGateway) -> None:
    """The gateway's certificate has full access, but callers have only their own grants."""
    port = guarded.port
    for path in ("/kv/app/a", "/health", "/status", "/tokens"):
        status, problem = send_request(port, "GET", path)
        assert (status, problem["kind"]) == (401, "unauthorized"), path
    assert send_request(port, "GET", "/kv/app/a", guarded.token) == (200, b"1")
    status, problem = send_request(port, "GET", "/kv/other", guarded.token)
    assert (status, problem["kind"], problem["grant"]) == (403, "forbidden", "keys.read:other")
    assert send_request(port, "PUT", "/kv/app/a", guarded.token, b"2")[0] == 403
    status, problem = send_request(port, "GET", "/health", guarded.token)
    assert (status, problem["grant"]) == (403, "observe")
    assert send_request(port, "GET", "/health", guarded.operator)[0] == 200


def test_a_wrong_token_is_refused(guarded: SecuredGateway) -> None:
    """The response does not repeat the token."""
    for wrong in (guarded.token[:-1], guarded.token[:-1] + "!", "a.b.c"):
        status, problem = send_request(guarded.port, "GET", "/kv/app/a", wrong)
        assert (status, problem["kind"]) == (401, "unauthorized")
        assert wrong not in json.dumps(problem)


@pytest.mark.slow
def test_a_websocket_client_sends_its_token_as_a_subprotocol(guarded: SecuredGateway) -> None:
    """Only the first subprotocol is echoed. The stream ends when its token is revoked."""
    port = guarded.port
    body = {"name": "page", "grants": ["topics.read:>"]}
    token = send_request(port, "POST", "/tokens", guarded.operator, json.dumps(body).encode())[1][
        "token"
    ]
    address = f"ws://127.0.0.1:{port}{PREFIX}/events/stream"
    with pytest.raises(InvalidStatus) as refusal:
        connect(address)
    assert refusal.value.response.status_code == 401
    offered = [Subprotocol("tremula"), Subprotocol(f"bearer.{token}")]
    with connect(address, subprotocols=offered) as page:
        assert page.subprotocol == "tremula"
        page.send(json.dumps({"subscribe": {"id": 1, "pattern": "news"}}))
        assert "bookmark" in json.loads(page.recv(TIMEOUT_S))
        assert send_request(port, "DELETE", "/tokens/page", guarded.operator) == (
            200,
            {"revoked": True},
        )
        message = json.loads(page.recv(TIMEOUT_S))
        assert message["error"]["kind"] == "unauthorized"
    assert send_request(port, "GET", "/events", token)[0] == 401


def test_a_refused_stream_has_the_status_of_its_error(guarded: SecuredGateway) -> None:
    """The stream must not start with 200 and then send the error as its only event."""
    body = json.dumps({"name": "narrow", "grants": ["topics.read:news"]}).encode()
    token = send_request(guarded.port, "POST", "/tokens", guarded.operator, body)[1]["token"]
    for query, status in (
        ("", 403), ("pattern=secrets", 403), ("pattern=secrets&requests=true&after=0", 403),
        (f"pattern=news&after={2**63 - 1}", 400), (f"pattern=news&after={2**64}", 400),
    ):  # fmt: skip
        assert send_request(guarded.port, "GET", f"/events/stream?{query}", token)[0] == status, (
            query
        )
    assert (
        send_request(guarded.port, "GET", "/events/stream?pattern=a..b", guarded.operator)[0] == 400
    )
    assert send_request(guarded.port, "GET", "/events/stream", token + "x")[0] == 401
    with pytest.raises(InvalidStatus) as refusal:
        connect(f"ws://127.0.0.1:{guarded.port}{PREFIX}/stream")
    assert refusal.value.response.status_code == 404


def test_tokens_and_roles_are_managed_over_http(guarded: SecuredGateway) -> None:
    """Management needs an authorized token, and a secret is shown only once."""
    port, operator = guarded.port, guarded.operator
    role = json.dumps({"grants": ["keys.write:app/"]}).encode()
    assert send_request(port, "PUT", "/roles/writer", operator, role) == (200, {"is_new": True})
    body = json.dumps({"name": "w", "roles": ["writer"]}).encode()
    old = send_request(port, "POST", "/tokens", operator, body)[1]["token"]
    new = send_request(port, "POST", "/tokens/w/rotate", operator)[1]["token"]
    for token in (old, new):
        assert send_request(port, "PUT", "/kv/app/b", token, b"1")[0] == 200
    details = send_request(port, "GET", "/tokens/w", operator)[1]
    assert (details["roles"], "token" in details) == (["writer"], False)
    assert {"w", "reader"} <= {
        each["name"] for each in send_request(port, "GET", "/tokens", operator)[1]
    }
    assert send_request(port, "DELETE", "/roles/writer", operator)[0] in (200, 409)


def test_no_token_is_in_the_log(guarded: SecuredGateway) -> None:
    """The gateway logs every request, but not its token."""
    log = guarded.log.read_text()
    assert "/api/v1/kv/app/a" in log
    assert "trm_" not in log
