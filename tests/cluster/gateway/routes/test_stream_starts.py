"""Tests for how a stream begins: its confirmation, its first position, and its key."""

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse

import pytest
from websockets.sync.client import connect

from cluster.gateway.requests.route_call import STREAM_PATH
from tests.cluster.gateway.live import LiveGateway
from tests.harness.gateways import TIMEOUT_S


@contextmanager
def stream(live: LiveGateway, query: str, **headers: str) -> Iterator[HTTPResponse]:
    with closing(HTTPConnection("127.0.0.1", live.api.port, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", f"{STREAM_PATH}?{query}", None, headers)
        with connection.getresponse() as response:
            assert response.status == 200
            yield response


def block(response: HTTPResponse) -> dict[str, str]:
    """Read the fields of one server-sent event."""
    lines = iter(response.readline, b"\n")
    return dict(line.decode().rstrip("\n").split(": ", 1) for line in lines)


def test_the_status_follows_the_confirmation(live: LiveGateway) -> None:
    """The stream has a position immediately, and an event that is published after the status."""
    assert live.node.server is not None
    for number in range(20):
        with stream(live, f"pattern=first.{number}") as response:
            found = live.node.server.streams.reader_index.readers_for(f"first.{number}", None)
            assert [*found]
            revision = live.client.publish(f"first.{number}", b"")
            position = block(response)
            assert position.keys() == {"id"}
            assert int(position["id"]) < revision == int(block(response)["id"])


def test_a_socket_confirms_before_the_first_event(live: LiveGateway) -> None:
    """That also holds if events are waiting already."""
    revision = live.client.publish("waiting", b"", key="42")
    live.client.publish("waiting", b"", key="421")
    last = live.client.publish("waiting", b"", key="42")
    with connect(f"ws://127.0.0.1:{live.api.port}{STREAM_PATH}") as page:
        wanted = {"id": 1, "pattern": "waiting", "key": "42", "after": revision - 1}
        page.send(json.dumps({"subscribe": wanted}))
        first, *events = (json.loads(page.recv(TIMEOUT_S)) for _ in range(3))
        assert first == {"id": 1, "bookmark": revision - 1}
        assert [each["event"]["revision"] for each in events] == [revision, last]
        page.send(json.dumps({"subscribe": {"id": 2, "after": 10**9}}))
        assert json.loads(page.recv(TIMEOUT_S))["error"]["kind"] == "history_changed"


@pytest.mark.slow
def test_bookmarks_are_events_on_request(live: LiveGateway) -> None:
    """They pass the events of other keys, so a quiet page stays ahead of retention."""
    with stream(live, "pattern=quiet&key=a&bookmarks=true&heartbeat=1") as response:
        other = live.client.publish("quiet", b"", key="b")
        while int((found := block(response))["id"]) < other:
            assert found["event"] == "bookmark"
        assert found == {"id": found["id"], "event": "bookmark", "data": found["id"]}


def test_a_position_beyond_the_log_is_refused(live: LiveGateway) -> None:
    """Otherwise the reader would skip every event up to there."""
    for refused in (
        live.api("GET", "/events/stream?after=1000000"),
        live.api("GET", "/events/stream", Last_Event_ID="1000000"),
    ):
        assert (refused.status, refused.json["kind"]) == (410, "history_changed")
        assert "beyond the log" in refused.json["detail"]
    newest = live.client.publish("newest", b"")
    assert live.api("HEAD", f"/events/stream?after={newest}").status == 200


def test_streams_and_pages_select_a_key(live: LiveGateway) -> None:
    """Key 42 never gets the events of key 421."""
    own, _, last = (live.client.publish("runs", b"", key=key) for key in ("42", "421", "42"))
    with stream(live, "pattern=runs&key=42&after=0") as response:
        assert [int(block(response)["id"]) for _ in range(3)] == [0, own, last]
    page = live.api("GET", "/events?pattern=runs&key=42&after=0").json
    assert [each["revision"] for each in page["events"]] == [own, last]
    assert page["next"] >= last
    assert live.api("GET", "/events/stream?prefix=a&key=a").status == 400
