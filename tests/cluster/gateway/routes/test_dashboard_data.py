"""Tests for the routes behind the dashboard's charts and deliveries."""

from collections.abc import Iterator

import pytest

from hooks.attempts.job_submission import EVENT_TYPE
from tests.cluster.gateway.http_client import Api
from tests.cluster.gateway.live import live_gateway
from tests.harness.servers.receiver import responding, running_receiver
from tests.harness.waiting import until_sync

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    """Run a node that may send webhooks to this machine."""
    settings = '[hooks.webhooks]\nopen_networks = ["127.0.0.0/8"]\n'
    with live_gateway(tmp_path_factory.mktemp("live"), settings) as live:
        yield live.api


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("plain", {"token": "hidden", "headers": {"X-Team": "a"}}),
        ("binary", {"form": "cloudevents-binary"}),
        ("template", {"token": "hidden", "body": '{"key": "{token}"}'}),
    ],
)
def test_the_request_of_a_delivery_is_rebuilt(
    api: Api, name: str, settings: dict[str, object]
) -> None:
    """It equals what was sent, without credentials, while the pattern still matches its event."""
    url, failed = f"/webhooks/ep_{name}", api("GET", "/status").json["failed_attempts"]
    with running_receiver(responding(410)) as receiver:
        definition = {"url": receiver.url, "pattern": f"{name}.>", **settings}
        api("POST", "/webhooks", {"definition": definition, "options": {"name": name}})
        api("POST", f"/topics/{name}.paid", b'{"total": 1.50}', Content_Type="application/json")
        until_sync(lambda: api("GET", f"{url}/deliveries").json)
    (sent,) = receiver.received
    response = api("GET", f"{url}/deliveries/1/request")
    assert response.json["body"] == sent.body.decode().replace("hidden", "...")
    headers = {name.lower(): text for name, text in response.json["headers"].items()}
    assert "webhook-id" in headers
    assert headers.items() <= sent.headers.items()
    assert b"hidden" not in response.body
    assert api("GET", "/status").json["failed_attempts"] == failed + 1
    assert api("GET", f"{url}/deliveries/2/request").status == 404
    api("PUT", url, {"definition": {"pattern": "other.>"}})
    assert api("GET", f"{url}/deliveries/1/request").status == 404


def test_a_binary_request_keeps_its_bytes(api: Api) -> None:
    """Its body is marked as base64."""
    with running_receiver(responding(200)) as receiver:
        definition = {"url": receiver.url, "pattern": "raw.>", "form": "cloudevents-binary"}
        api("POST", "/webhooks", {"definition": definition, "options": {"name": "raw"}})
        api("POST", "/topics/raw.image", b"\xff\0\n", Content_Type="application/octet-stream")
        until_sync(lambda: api("GET", "/webhooks/ep_raw/deliveries").json)
    shown = api("GET", "/webhooks/ep_raw/deliveries/1/request").json
    assert (shown["body"], shown["body_encoding"]) == ("/wAK", "base64")


def test_totals_add_up_groups_and_queues(api: Api) -> None:
    """A failed job counts as a failure, and a running or completed one does not."""
    before = api("GET", "/totals").json
    api("PUT", "/groups/billing", {"pattern": "bills.>"})
    for _ in range(5):
        api("POST", "/topics/bills.due", b"")
        api("POST", "/queues/mail/jobs", {"name": "send", "payload": "{}"})
    leased = api("POST", "/queues/mail/fetch", {"member": "w", "wait": 5, "limit": 3}).json
    answers = [
        {"receipt": leased["events"][0]["receipt"], "verdict": "ack"},
        {"receipt": leased["events"][1]["receipt"], "verdict": "dead", "error": "no"},
    ]
    api("POST", "/queues/mail/settle", {"member": "w", "answers": answers})
    added = {name: value - before[name] for name, value in api("GET", "/totals").json.items()}
    assert added == {
        "lag": 5,
        "jobs_waiting": 2,
        "dead_letters": 1,
        "failures": 1,
        "recent_failures": 1,
    }


def test_listed_jobs_have_the_start_of_a_textual_payload(api: Api) -> None:
    """The event in a handler's job needs other grants, so it is left out."""
    jobs = [
        {"payload": "é" * 300},
        {"payload": "x" * 20_000},
        {"payload": "/w==", "payload_encoding": "base64"},
        {"payload": "secret", "content_type": EVENT_TYPE},
    ]
    for job in jobs:
        assert api("POST", "/queues/previews/jobs", {"name": "n", **job}).status == 201
    listed = api("GET", "/queues/previews/jobs").json
    assert [job["payload_preview"] for job in listed] == ["é" * 200, None, None, None]
