"""Payloads and names pass through every route unchanged, or are refused at once."""

import json
from base64 import b64decode, b64encode
from contextlib import closing
from itertools import count
from typing import Any
from urllib.parse import quote

import pytest

from cluster.gateway.protocol.bodies import JSON, JSON_DEPTH_MAX, dumps, event_of
from tests.cluster.gateway.live import INCOMING, LiveGateway, request, signature
from tests.cluster.gateway.routes.readers import KINDS, Reader
from tremula.events.catalogue import TRIGGERED, TRIGGERED_TOPIC_HEADER
from tremula.events.event import Event

BYTES = (
    b"", bytes(range(256)), b"\xef\xbb\xbfbom", b"nul\0\r\n\n", b"\xed\xa0\x80", b"a=%41+b&c",
    b'{"a": 1.10, "a": 1e400}', "\x85\u2028 \U0001f600".encode(),
)  # fmt: skip
DOCUMENTS = (
    b"[1.10,1e400,-0,1E2,0.1000000000000000055511151231257827]", b"9" * 5_000, b"false", b"{}",
    b'{"half":"\\ud800","nul":"\\u0000"}', b"[" * 200 + b"1.0" + b"]" * 200,
)  # fmt: skip
MEMBERS = [(b'"@": %b' % text, text) for text in DOCUMENTS] + [
    (b'"@": "%b", "@_encoding": "base64"' % b64encode(value), value) for value in BYTES
]
"""Pairs of a payload as JSON members, with @ for its name, and the bytes that must be stored."""
NUMBERS = count()


def decoded(fields: dict[str, Any], name: str) -> bytes:
    is_binary = fields.get(f"{name}_encoding") == "base64"
    return b64decode(fields[name]) if is_binary else str(fields[name]).encode()


def send(live: LiveGateway, method: str, path: str, template: bytes, member: bytes = b"") -> Any:
    """Send JSON in which `VALUE`, `PAYLOAD` and `RESULT` stand for the member."""
    for name in (b"value", b"payload", b"result"):
        template = template.replace(name.upper(), member.replace(b"@", name))
    response = live.api(method, path, template)
    assert response.status < 300, response
    return response.json


@pytest.mark.parametrize("value", BYTES, ids=range(len(BYTES)))
def test_raw_bodies_are_unchanged(live: LiveGateway, value: bytes) -> None:
    """Covers keys, events, incoming webhooks, requests, replies and every kind of stream."""
    api, form = live.api, "multipart/form-data; boundary=a; charset=utf-16"
    before = api("PUT", "/kv/raw", value, Content_Type=form).json["revision"]
    assert api("GET", "/kv/raw").body == value
    assert decoded(api("GET", "/kv?prefix=raw").json["keys"][0], "value") == value
    api("POST", "/topics/incoming", value, Content_Type=form)
    assert live.exchange(request("POST", INCOMING, value, signature(value))).status == 204
    request_id = api("POST", "/requests/incoming", value).json["id"]
    api("POST", f"/requests/{request_id}/reply", value)
    assert decoded(api("GET", f"/requests/{request_id}").json["reply"], "payload") == value
    events = api("GET", f"/events?after={before}&pattern=incoming").json["events"]
    assert [decoded(each["data"], "payload") for each in events] == [value] * 3
    assert events[0]["data"]["content_type"] == form
    for kind in KINDS:
        with closing(Reader(kind, api.port, before, "incoming").messages()) as messages:
            assert next(event for _, event in messages if event) == events[0]


@pytest.mark.slow
@pytest.mark.parametrize(("member", "value"), MEMBERS, ids=range(len(MEMBERS)))
def test_payloads_in_json_are_unchanged(live: LiveGateway, member: bytes, value: bytes) -> None:
    """Covers transactions, jobs, results, effects, dead letters and schedules."""
    api, name = live.api, f"n{next(NUMBERS)}"
    effects = b'[{"put": {"key": "json", VALUE}}, {"publish": {"topic": "%b", PAYLOAD}}]'
    effects %= name.encode()
    api("PUT", f"/groups/{name}", {"pattern": name, "mode": "competing"})
    send(live, "POST", "/txn", b'{"then": %b}' % effects, member)
    job = send(live, "POST", f"/queues/{name}/jobs", b'{"name": "j", PAYLOAD}', member)
    (leased,) = api("POST", f"/queues/{name}/fetch", {"member": "w"}).json["events"]
    answer = b'{"receipt": "%b", RESULT, "effects": %b}' % (leased["receipt"].encode(), effects)
    send(
        live, "POST", f"/queues/{name}/settle", b'{"member": "w", "answers": [%b]}' % answer, member
    )
    details = api("GET", f"/queues/{name}/jobs/{job['id']}").json
    schedule = b'{"timing": {"when": "0 0 29 2 *"}, "effects": %b}' % effects
    send(live, "PUT", f"/schedules/{name}", schedule, member)
    send(live, "POST", f"/schedules/{name}/run", b"")
    events = api("POST", f"/groups/{name}/fetch", {"member": "w", "limit": 9}).json["events"]
    dead = {"receipt": events[0]["receipt"], "verdict": "dead", "error": "no"}
    api("POST", f"/groups/{name}/settle", {"member": "w", "answers": [dead]})
    letter = f"/groups/{name}/letters/{events[0]['revision']}"
    send(live, "PUT", letter, b'{PAYLOAD, "content_type": "edited"}', member)
    edited = api("GET", letter).json["event"]
    assert (len(events), edited["data"]["content_type"]) == (3, "edited")
    assert {decoded(each["data"], "payload") for each in (*events, leased, edited)} == {value}
    assert {
        decoded(details, "payload"),
        decoded(details, "result"),
        api("GET", "/kv/json").body,
    } == {value}


def test_null_is_not_empty(live: LiveGateway) -> None:
    """null is stored like any other JSON value, except where the payload is optional."""
    send(live, "POST", "/txn", b'{"then": [{"put": {"key": "null", "value": null}}]}')
    assert live.api("GET", "/kv/null").body == b"null"
    job = send(live, "POST", "/queues/null/jobs", b'{"name": "j", "payload": null}')
    assert live.api("GET", f"/queues/null/jobs/{job['id']}").json["payload"] == ""


def test_a_binary_value_can_be_compared(live: LiveGateway) -> None:
    """Conditions accept `value_encoding`, as effects do."""
    live.api("PUT", "/kv/binary", b"\xff")
    condition = {"key": "binary", "value": "/w==", "value_encoding": "base64"}
    assert live.api("POST", "/txn", {"if": [condition]}).json["succeeded"] is True


def test_a_triggered_event_keeps_its_numbers() -> None:
    """Its payload is shown as JSON, not as a string."""
    data = (b"[1.10,1e400]", "application/json", {TRIGGERED_TOPIC_HEADER: "t"})
    event = Event(7, TRIGGERED, None, data, None, None, None, 0, None, 0, 7, 0, 1)
    assert b"[1.10,1e400]" in dumps(event_of(event))


@pytest.mark.slow
@pytest.mark.parametrize(
    "payload",
    [b'{"a":[%b1e400]}' % (b"1.10," * 11_000), b"[" * 600 + b"1.10" + b"]" * 600],
    ids=["wide", "deep"],
)
def test_a_large_trigger_is_returned_unchanged(live: LiveGateway, payload: bytes) -> None:
    """A wide one is parsed and encoded in a thread, for pages, fetches and streams alike."""
    live.api("PUT", "/groups/triggers", {"pattern": TRIGGERED, "mode": "competing"})
    arguments = ["large.trigger", payload, None, JSON]
    revision = live.client.request("hooks.trigger", arguments)["revision"]
    for response in (
        live.api("GET", f"/events/{revision}"),
        live.api("GET", f"/events?after={revision - 1}"),
        live.api("POST", "/groups/triggers/fetch", {"member": "w"}),
    ):
        assert b'"payload":%b' % payload in response.body
    for kind in KINDS:
        with closing(Reader(kind, live.api.port, revision - 1, TRIGGERED).messages()) as messages:
            event = next(event for _, event in messages if event)
            assert event["data"]["payload"] == json.loads(payload)


def test_settings_take_numbers_in_any_spelling(live: LiveGateway) -> None:
    """Only payloads preserve the spelling of a number."""
    rule = b'{"rule": {"name": "small", "keys": "small/", "schema": {"maximum": 1e1}}}'
    send(live, "POST", "/vetoes", rule)
    assert [live.api("PUT", "/kv/small/a", each).status for each in (b"10", b"11")] == [200, 403]
    live.api("DELETE", "/vetoes/small")


@pytest.mark.parametrize(
    "member",
    [
        b'"value": {"a": 1, "a": 2}', b'"value": "a", "value": "b"', b'"value": NaN',
        b'"value": "\\ud800"', b'"value": "\xed\xa0\x80"', b'"value": "\xff"',
        b'"value": "00", "value_encoding": "hex"', b'"value": {}, "value_encoding": "base64"',
        b'"value": "!", "value_encoding": "base64"',
        b'"value": ' + b"[" * JSON_DEPTH_MAX + b"]" * JSON_DEPTH_MAX,
        b'"value": ' + b"[" * 1_500 + b"]" * 1_500,
        b'"value": ' + b'{"a":' * 500_000,
        b'"value": {%b"z": 1, "z": 1}' % b"".join(b'"%d": 1, ' % each for each in range(50_000)),
    ],
    ids=count(),
)  # fmt: skip
def test_json_that_cannot_be_kept_is_refused(live: LiveGateway, member: bytes) -> None:
    """Values and conditions are checked in the same way."""
    with live.unchanged():
        for template in (b'{"then": [{"put": {"key": "a", %b}}]}', b'{"if": [{"key": "a", %b}]}'):
            assert live.api("POST", "/txn", template % member).status == 400


@pytest.mark.parametrize("operations", [1_001, 20_000])
def test_a_transaction_past_the_limit_is_refused(live: LiveGateway, operations: int) -> None:
    """The error is definite, even if the node could not decode the transaction."""
    with live.unchanged():
        response = live.api("POST", "/txn", {"then": [{"delete": {"key": "a"}}] * operations})
    assert (response.status, response.json["outcome"]) == (413, "did not happen")
    assert response.json["actual"] == operations


@pytest.mark.slow
def test_too_many_values_are_refused_before_they_are_decoded(live: LiveGateway) -> None:
    """Commas and brackets inside strings do not count, and arrays count twice."""
    for payload, status in (
        ([0] * 700_000, 413),
        ([[]] * 210_000, 413),
        ([0] * 500_000, 201),
        ('\\"' + ",[" * 500_000, 201),
    ):
        response = live.api("POST", "/queues/wide/jobs", {"name": "j", "payload": payload})
        assert (response.status, b"json_values_max" in response.body) == (status, status == 413)


@pytest.mark.parametrize("name", ["a/reply", "%2F", "100%", "ключ+?#", "line\nbreak", "end\n"])
def test_names_are_decoded_once(live: LiveGateway, name: str) -> None:
    """An encoded slash does not lead to another route."""
    encoded = quote(name, safe="")
    live.api("PUT", f"/%6Bv/{encoded}", b"1")
    assert live.api("GET", f"/kv?key={encoded}", Accept="application/json").json["key"] == name
    if "\n" not in name:
        request_id = live.api("POST", f"/requests/{encoded}?key={encoded}", b"").json["id"]
        event = live.api("GET", f"/events/{request_id}").json
        assert (event["topic"], event["key"]) == (name, name)


@pytest.mark.parametrize(
    "target",
    [
        "/kv/%FF", "/kv?key=%FF", "/kv?key=%ED%A0%80", "/kv?key=a&key=b", "/queues/%C3",
        "/roles/%FF", "/kv/a?ttl_ms=1&ttl_ms=100000",
    ],
)  # fmt: skip
def test_an_ambiguous_name_is_refused(live: LiveGateway, target: str) -> None:
    """Replacing invalid UTF-8 with U+FFFD would map different names to the same one."""
    with live.unchanged():
        assert live.api("PUT", target, b"{}").status == 400


def test_the_reason_for_breaking_glass_may_be_utf_8(live: LiveGateway) -> None:
    """curl sends header values as raw UTF-8."""
    before = live.client.status()["revision"]
    header = "Tremula-Break-Glass: " + "café".encode().decode("latin-1")
    assert live.exchange(request("PUT", "/kv/glass", b"1", header)).status == 200
    events = live.api("GET", f"/events?after={before}").json
    assert "café" in json.dumps(events, ensure_ascii=False)
