"""Tests for the HTTP API, using a gateway process in front of a real node."""

import json
from collections.abc import Iterator
from http.client import HTTPConnection
from threading import Thread

import pytest
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect
from websockets.typing import Origin

from cluster.gateway.requests.route_call import PREFIX
from tests.cluster.gateway.http_client import TIMEOUT_S, Api
from tests.harness.cli_node import running_node
from tests.harness.gateways import running_gateway


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    """Run a gateway in front of a single node."""
    with (
        running_node(tmp_path_factory.mktemp("node")) as endpoint,
        running_gateway(endpoint) as port,
    ):
        yield Api(port)


@pytest.mark.parametrize("key", ["a", "a//b/../c", "%2F", "ключ?", "a b+c", "/", "x/"])
def test_a_key_is_used_exactly_as_sent(api: Api, key: str) -> None:
    """Keys are not normalised, either in the path or in the query."""
    from urllib.parse import quote

    path = f"/kv/{quote(key, safe='/.')}"
    written = api("PUT", path, b"\xff1")
    assert written.status == 200
    read = api("GET", path)
    assert (read.body, read.headers["etag"]) == (b"\xff1", f'"{written.json["revision"]}"')
    details = api("GET", f"/kv?key={quote(key, safe='')}", Accept="application/json").json
    assert (details["key"], details["value"], details["value_encoding"]) == (key, "/zE=", "base64")
    assert api("DELETE", path).json["existed"] is True
    assert api("GET", path).status == 404


def test_a_write_may_depend_on_the_revision(api: Api) -> None:
    """The 412 response has the current revision as its ETag."""
    first = api("PUT", "/kv/cas", b"1", If_None_Match="*")
    etag = first.headers["etag"]
    assert api("GET", "/kv/cas", If_None_Match=etag).status == 304
    again = api("PUT", "/kv/cas", b"2", If_None_Match="*")
    assert (again.status, again.headers["etag"]) == (412, etag)
    assert (again.json["outcome"], again.json["code"]) == ("did not happen", "revision_mismatch")
    assert api("PUT", "/kv/cas", b"2", If_Match=etag).status == 200


def test_a_veto_rule_and_how_to_override_it(api: Api) -> None:
    """A vetoed write gets 403 with the rule's name, and succeeds if a reason to override is
    given."""
    rule = {"name": "never", "keys": "frozen/", "require": "false", "reason": "frozen"}
    assert api("POST", "/vetoes", {"rule": rule}).json == {"changed": True}
    refused = api("PUT", "/kv/frozen/a", b"1")
    assert (refused.status, refused.json["kind"], refused.json["rule"]) == (403, "vetoed", "never")
    assert api("PUT", "/kv/frozen/a", b"1", Tremula_Break_Glass="repair").status == 200
    assert api("GET", "/kv/frozen/a").body == b"1"
    assert api("DELETE", "/vetoes/never").status == 200


def test_a_request_whose_reply_has_a_schema(api: Api) -> None:
    """An invalid reply is refused with the path of the error, and the next reply is accepted."""
    rule = {
        "name": "sums", "topics": "sums.*", "operations": ["respond"],
        "schema": {"properties": {"sum": {"type": "integer"}}},
    }  # fmt: skip
    assert api("POST", "/vetoes", {"rule": rule}).json == {"changed": True}
    (listed,) = (each for each in api("GET", "/vetoes").json if each["name"] == "sums")
    assert listed["schema"] == rule["schema"]
    broken = api("POST", "/vetoes", {"rule": {**rule, "schema": {"$ref": "x.json"}}})
    assert (broken.status, '/$ref: "x.json" is not in' in broken.json["detail"]) == (400, True)
    reply_path = (
        f"/requests/{api('POST', '/requests/sums.get?timeout_ms=60000', b'').json['id']}/reply"
    )
    refused = api("POST", reply_path, b'{"sum": "a"}')
    assert (refused.status, refused.json["kind"]) == (403, "vetoed")
    assert '/sum: "a" is not of type "integer"' in refused.json["detail"]
    assert api("POST", reply_path, b'{"sum": 1}').json == {"accepted": True}
    assert api("DELETE", "/vetoes/sums").status == 200


def test_a_transaction(api: Api) -> None:
    """A transaction has conditions and named effects."""
    body = {
        "if": [{"key": "t", "revision": 0}],
        "then": [{"put": {"key": "t", "value": "1"}}, {"publish": {"topic": "x", "payload": {}}}],
        "else": [{"delete": {"key": "t"}}],
    }
    assert [api("POST", "/txn", body).json["succeeded"] for _ in range(2)] == [True, False]
    wrong = api("POST", "/txn", {"then": [{"putt": {}}]})
    assert (wrong.status, 'did you mean "put"?' in wrong.json["detail"]) == (400, True)


def test_events_are_published_once_read_and_waited_for(api: Api) -> None:
    """A retry with the same idempotency key returns the same event."""
    post = {"Idempotency_Key": "i", "Content_Type": "application/json"}
    first, second = (api("POST", "/topics/paid?key=o7", b'{"id":7}', **post) for _ in range(2))
    revision = first.json["revision"]
    assert (first.status, second.json["revision"]) == (201, revision)
    assert str(api("GET", "/events?pattern=a..b").json).count("pattern: ") == 1
    page = api("GET", f"/events?after={revision - 1}&pattern=paid").json
    (event,) = page["events"]
    assert (event["revision"], event["key"], event["data"]["payload"]) == (
        revision,
        "o7",
        '{"id":7}',
    )
    assert api("GET", f"/events/{revision}").json == event
    waited = api("GET", f"/events?after={page['next']}&pattern=paid&wait=1").json
    assert waited["events"] == []
    assert waited["next"] >= revision


def test_a_request_gets_the_first_reply(api: Api) -> None:
    """A stream reader replies, and the first reply wins.

    The reply can be fetched again, because the response may get lost.
    """
    connection = HTTPConnection("127.0.0.1", api.port, timeout=TIMEOUT_S)
    connection.request("GET", f"{PREFIX}/events/stream?pattern=prices.*&requests=true&after=0")
    lines = iter(connection.getresponse().readline, b"")
    api("POST", "/topics/prices.changed", b"no request")

    def serve() -> None:
        received = next(line for line in lines if line.startswith(b"data: "))
        request_id = json.loads(received.removeprefix(b"data: "))["revision"]
        reply_path = f"/requests/{request_id}/reply"
        accepted.extend(
            api("POST", reply_path, body).json["accepted"] for body in (b"1.20", b"9.99")
        )

    accepted: list[bool] = []
    responder = Thread(target=serve)
    responder.start()
    found = api("POST", "/requests/prices.get?wait=20", b"apples", Idempotency_Key="apples")
    responder.join()
    connection.close()
    assert (found.status, found.json["reply"]["payload"], accepted) == (200, "1.20", [True, False])
    assert api("GET", f"/requests/{found.json['id']}").json == found.json
    again = api("POST", "/requests/prices.get?wait=20", b"apples", Idempotency_Key="apples")
    assert again.json == found.json


@pytest.mark.slow
def test_a_request_without_a_reply_expires(api: Api) -> None:
    """The status is 202 while a reply is still possible, and the reply is null afterwards."""
    pending = api("POST", "/requests/stock.get?timeout_ms=600000", b"")
    assert pending.status == 202
    assert api("GET", f"/requests/{pending.json['id']}").status == 202
    sent = api("POST", "/requests/stock.get?timeout_ms=1500", b"")
    expired = api("GET", f"/requests/{sent.json['id']}?wait=20")
    assert (expired.status, expired.json["reply"]) == (200, None)
    assert api("POST", "/requests/stock.get?wait=1", b"").json["reply"] is None
    assert api("GET", "/requests/x").status == 400
    assert api("POST", "/requests/stock.get?timeout_ms=0", b"").status == 400


@pytest.mark.parametrize(("accept", "mark"), [("*/*", b"id: "), ("application/x-ndjson", b"{")])
def test_a_stream_resumes_from_the_last_event_id(api: Api, accept: str, mark: bytes) -> None:
    """The stream resumes after Last-Event-ID and delivers new events as they are published."""
    before = api("POST", "/topics/live", b"1").json["revision"]
    connection = HTTPConnection("127.0.0.1", api.port, timeout=TIMEOUT_S)
    headers = {"Accept": accept, "Last-Event-ID": str(before)}
    connection.request("GET", f"{PREFIX}/events/stream?pattern=live", None, headers)
    response = connection.getresponse()
    after = api("POST", "/topics/live", b"2").json["revision"]
    lines = iter(response.readline, b"")
    received = next(line for line in lines if b"live" in line)
    assert b'"revision":%d' % after in received
    assert response.status == 200
    assert mark in (b"id: " if accept == "*/*" else received)
    connection.close()


def test_one_socket_has_several_subscriptions(api: Api) -> None:
    """Each subscription has its own id. An invalid message gets an error and closes nothing."""
    revision = api("POST", "/topics/wired.a", b"1").json["revision"]
    address = f"ws://127.0.0.1:{api.port}{PREFIX}/events/stream"
    with connect(address, origin=Origin(f"http://127.0.0.1:{api.port}")) as socket:
        socket.send(json.dumps({"subscrib": {}}))
        assert "subscribe" in json.loads(socket.recv(TIMEOUT_S))["error"]["detail"]
        for number, pattern in ((1, "wired.a"), (2, "wired.b")):
            sent = {"id": number, "pattern": pattern, "after": revision - 1}
            socket.send(json.dumps({"subscribe": sent}))
        api("POST", "/topics/wired.b", b"2")
        received = (json.loads(socket.recv(TIMEOUT_S)) for _ in range(4))  # with up to 2 bookmarks
        events = ((each["id"], each["event"]["topic"]) for each in received if "event" in each)
        assert {next(events), next(events)} == {(1, "wired.a"), (2, "wired.b")}
    with pytest.raises(InvalidStatus):
        connect(address, origin=Origin("http://evil.example"))


def test_a_worker_needs_nothing_but_http(api: Api) -> None:
    """A worker fetches and settles a job, and a second settle is fenced."""
    sent = {"name": "send", "payload": {"to": "ann"}, "tags": ["a"], "max_age": "1h"}
    job = api("POST", "/queues/web/jobs", sent).json
    (found,) = api("POST", "/queues/web/fetch", {"member": "w", "wait": 5}).json["events"]
    assert (found["revision"], found["topic"]) == (job["id"], "send")
    answer = {
        "receipt": found["receipt"], "result": {"ok": True},
        "effects": [{"put": {"key": "sent", "value": "ann"}}],
    }  # fmt: skip
    received = [
        api("POST", "/queues/web/settle", {"member": "w", "answers": [answer]}) for _ in "12"
    ]
    assert [[each["code"] for each in one.json["refused"]] for one in received] == [[], ["fenced"]]
    details = api("GET", f"/queues/web/jobs/{job['id']}").json
    assert (details["state"], json.loads(details["result"])) == ("completed", {"ok": True})
    assert api("GET", "/kv/sent").body == b"ann"


def test_groups_and_queues_accept_readable_definitions(api: Api) -> None:
    """Definitions accept durations, and omitted options get their defaults."""
    definition = {"pattern": "paid", "mode": "competing", "lease": "1m", "start": "earliest"}
    assert api("PUT", "/groups/billing", definition).status == 200
    assert api("GET", "/groups/billing").json["settings"]["lease_ms"] == 60_000
    assert api("PUT", "/queues/slow", {"rate": "10/1m"}).json["options"]["rate_jobs"] == 10
    wrong = api("PUT", "/queues/slow", {"rat": "10/1m"})
    assert (wrong.status, "rate" in wrong.json["detail"]) == (400, True)


def test_diagnostics_are_available_over_http(api: Api) -> None:
    """The API shows the nodes, the findings of `cluster doctor`, and an event's handlers."""
    health = api("GET", "/health").json
    assert [node["role"] for node in health["nodes"]] == ["leader"]
    finding = {"check": "node", "level": "ok", "detail": "solo: leader", "remedy": ""}
    assert {**finding, "runbook": "docs/runbooks/node-down.md"} in health["findings"]
    revision = api("POST", "/topics/lost", b"").json["revision"]
    found = api("GET", f"/events/{revision}/handlers").json
    assert found == {"handlers": [], "nodes_asked": 1, "nodes_answered": 1}
    assert api("GET", "/handlers/nosuch/history").status == 404


def test_jobs_can_be_filtered(api: Api) -> None:
    """Jobs can be filtered and moved, and a misspelt filter is an error."""
    for name in ("one", "two"):
        api("POST", "/queues/found/jobs", {"name": name, "payload": {}})
    assert [job["name"] for job in api("GET", "/queues/found/jobs?name=two").json] == ["two"]
    assert api("GET", "/queues/found/jobs?state=dead").json == []
    assert api("GET", "/queues/found/jobs?stat=dead").status == 400
    (two,) = api("GET", "/queues/found/jobs?name=two").json
    moving = {"ids": [two["id"]], "to": "lost"}
    assert api("POST", "/queues/found/move", moving).status == 404
    assert api("PUT", "/queues/lost", {}).status in (200, 201)
    assert api("POST", "/queues/found/move", moving).json == {"moved": 1}
    assert api("GET", f"/queues/found/jobs/{two['id']}").json["queue"] == "lost"


def test_invalid_requests_get_helpful_errors(api: Api) -> None:
    """Errors are problem documents that suggest a fix and state that nothing happened."""
    for method, path, body, status, word in (
        ("GET", "/evnts", None, 404, "/events"),
        ("GET", "/events?aftr=1", None, 400, "after"),
        ("GET", "/events?after=x", None, 400, "integer"),
        ("POST", "/status", None, 405, "POST"),
        ("POST", "/queues/web/jobs", b"{", 400, "not valid JSON"),
        ("POST", "/queues/web/jobs", {"name": "x", "payload": "", "prio": 1}, 400, "priority"),
        ("POST", "/topics/hooks.kv.x", b"", 403, "reserved for system events"),
        ("GET", "/groups/nosuch", None, 404, "nosuch"),
    ):
        answer = api(method, path, body)
        assert (answer.status, word in answer.json["detail"]) == (status, True), answer
        assert answer.headers["content-type"] == "application/problem+json"
        assert answer.json["outcome"] == "did not happen"


def test_cross_site_requests_change_nothing(api: Api) -> None:
    """Browsers send requests on behalf of any site, but identify that site in the headers."""
    assert api("PUT", "/kv/evil", b"", Sec_Fetch_Site="cross-site").status == 403
    assert api("PUT", "/kv/evil", b"", Origin="http://evil.example").status == 403
    assert api("GET", "/status", Host="evil.example").status == 421
    assert api("GET", "/kv/evil").status == 404


def test_a_lock_is_acquired_fenced_and_released(api: Api) -> None:
    """The name may have slashes, and a refused request leaves no waiter."""
    held = api("POST", "/locks/jobs/report", {"ttl": "1h", "value": "me", "wait": 1}).json
    assert api("POST", "/locks/jobs/report", {}).status == 409
    assert api("POST", "/locks/jobs/report", {"ttl": "0s"}).status == 400
    (holder,) = api("GET", "/locks/jobs/report").json["contenders"]
    assert holder.items() >= {**held, "is_holder": True, "value": "me"}.items()
    assert [lock["name"] for lock in api("GET", "/locks?prefix=jobs/").json] == ["jobs/report"]
    fenced = {"if": [{"lock": "jobs/report", "token": held["token"]}]}
    assert api("POST", "/txn", fenced).json["succeeded"]
    assert api("POST", "/txn", {"if": [{"lock": "jobs/report"}]}).status == 400
    assert api("DELETE", f"/locks/jobs/report?lease={held['lease']}").json == {"released": True}
    assert not api("POST", "/txn", fenced).json["succeeded"]
    assert api("GET", f"/leases/{held['lease']}").status == 404


def test_leases_have_hexadecimal_ids_on_every_route(api: Api) -> None:
    """Keys attach by PUT, by a conditional PUT and in a transaction, and go with the lease."""
    granted = api("POST", "/leases", {"ttl": "1h", "id": "7FFFFFFFFFFFFFFE"})
    name = "7ffffffffffffffe"
    assert (granted.status, granted.json) == (201, {"id": name, "ttl_ms": 3_600_000})
    assert api("PUT", f"/kv/leased/a?lease={name}", b"1").status == 200
    assert api("PUT", f"/kv/leased/b?lease={name}", b"1", If_None_Match='"1"').status == 200
    put = {"key": "leased/c", "value": "1", "lease": name}
    assert api("POST", "/txn", {"then": [{"put": put}]}).status == 200
    assert api("POST", "/txn", {"then": [{"put": {**put, "lease": 7}}]}).status == 400
    assert [key["lease"] for key in api("GET", "/kv?prefix=leased/").json["keys"]] == [name] * 3
    assert api("GET", f"/leases/{name}").json["keys"] == ["leased/a", "leased/b", "leased/c"]
    assert [lease["id"] for lease in api("GET", "/leases?after=1").json["leases"]] == [name]
    assert api("POST", f"/leases/{name}/renew").status == 200
    assert api("DELETE", f"/leases/{name}").json == {"deleted": 3}
    assert api("POST", "/leases/renew", {"ids": [name]}).json == {"gone": [name]}
    assert api("POST", f"/leases/{name}/renew").status == 404
    assert api("PUT", f"/kv/leased/a?lease={name}", b"1").status == 404
    for refused in (
        api("GET", "/leases/xyz"),
        api("PUT", "/kv/leased/a?lease=xyz", b"1"),
        api("POST", "/leases/renew", {"ids": ["xyz"]}),
    ):
        assert refused.status == 400
        assert "expected a hexadecimal lease id" in refused.json["detail"]


def test_a_redrive_reports_a_superseded_change(api: Api) -> None:
    """The dead letter stays until the redrive is forced."""
    api("PUT", "/groups/mirror", {"pattern": "hooks.kv.>", "mode": "competing"})
    revision = api("PUT", "/kv/mirrored", b"old").json["revision"]
    (found,) = api("POST", "/groups/mirror/fetch", {"member": "w", "wait": 20}).json["events"]
    verdict = {"receipt": found["receipt"], "verdict": "dead", "error": "down"}
    api("POST", "/groups/mirror/settle", {"member": "w", "answers": [verdict]})
    api("PUT", "/kv/mirrored", b"new")
    left = api("POST", "/groups/mirror/redrive", {"revisions": [revision]}).json
    assert left == [{"revision": revision, "redriven_as": None, "superseded": True}]
    (sent,) = api("POST", "/groups/mirror/redrive", {"revisions": [revision], "force": True}).json
    assert sent["redriven_as"] > revision
