"""How a committed event is presented as a JSON payload and as a CloudEvent."""

import base64
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from jsonschema import Draft202012Validator

from tests.tremula.events.system_data import SYSTEM_DATA
from tremula.events.catalogue import CATALOGUE, pattern_problem
from tremula.events.cloudevents import timestamp
from tremula.events.event import Event
from tremula.events.publisher import binary_cloud_event, cloud_event, payload


def make_event(topic: str, data: tuple[Any, ...], **fields: Any) -> Event:
    key = "k" if topic.startswith("hooks.kv.") else None
    event = Event(9, topic, key, data, None, None, None, 0, None, 1_700_000_000_123, 7, 0, 20)
    return event._replace(**fields)


def user_event(body: bytes, content_type: str | None = None, headers: Any = None) -> Event:
    return make_event("orders.created", (body, content_type, headers), key="k")


@pytest.mark.parametrize("topic", sorted(SYSTEM_DATA))
def test_payloads_match_their_schemas(topic: str) -> None:
    """A payload has exactly the catalogue's fields and passes a third-party schema validator."""
    found = payload(make_event(topic, SYSTEM_DATA[topic]))
    schema = CATALOGUE[topic].json_schema()

    Draft202012Validator.check_schema(schema)
    assert schema["required"] == list(found)
    Draft202012Validator(schema).validate(found)
    assert found == json.loads(json.dumps(found))


@pytest.mark.parametrize("topic", sorted(SYSTEM_DATA))
def test_schemas_require_every_field(topic: str) -> None:
    """A payload that lacks any one of its fields fails validation."""
    found = payload(make_event(topic, SYSTEM_DATA[topic]))
    validator = Draft202012Validator(CATALOGUE[topic].json_schema())

    for name in found:
        assert not validator.is_valid({key: found[key] for key in found if key != name})


def test_field_missing_from_an_older_event_is_null() -> None:
    """A field that was added to an event type is null in events stored before the addition."""
    found = payload(make_event("hooks.hook.removed", ("mail",)))

    assert found == {"handler": "mail", "node": None}


def test_a_first_write_is_a_create() -> None:
    """The first write of a key has `is_create` set and no previous revision."""
    found = payload(make_event("hooks.kv.write_committed", ("é".encode(), 9, 1, 0, 12_000)))

    assert found == {
        "key": "k",
        "value": "é",
        "value_encoding": "utf-8",
        "value_size_bytes": 2,
        "is_create": True,
        "version": 1,
        "create_revision": 9,
        "previous_revision": None,
        "expires_ms": 12_000,
        "value_capture": "full",
        "value_sha256": None,
    }


@pytest.mark.parametrize(
    ("kept", "captured", "expected"),
    [
        (None, ("none", 70, None), (None, None, 70, "none", None)),
        (None, ("hash", 70, "ab"), (None, None, 70, "hash", "ab")),
        (b"begin", ("truncated", 70, "ab"), ("begin", "utf-8", 70, "truncated", "ab")),
        (b"\xff", ("truncated", 70, "ab"), ("/w==", "base64", 70, "truncated", "ab")),
        (b"v", None, ("v", "utf-8", 1, "full", None)),
    ],
)
def test_write_payload_describes_the_captured_value(
    kept: bytes | None, captured: Any, expected: Any
) -> None:
    """A write's payload shows how much of the value the log holds, and always its full size."""
    found = payload(make_event("hooks.kv.write_committed", (kept, 3, 2, 5, None, captured)))

    names = ("value", "value_encoding", "value_size_bytes", "value_capture", "value_sha256")
    assert expected == tuple(found[name] for name in names)
    Draft202012Validator(CATALOGUE["hooks.kv.write_committed"].json_schema()).validate(found)


def test_trigger_payload_shows_the_imitated_event() -> None:
    """A trigger event in the log shows the topic and the payload that the caller supplied."""
    event = make_event("hooks.hook.triggered", SYSTEM_DATA["hooks.hook.triggered"], key="k")
    corrupted = event._replace(data=(b"{", *event.data[1:]))

    assert payload(event) == {"topic": "orders.new", "key": "k", "payload": {"a": [1]}}
    assert payload(corrupted)["payload"] == "{"


def test_later_write_is_not_a_create() -> None:
    """A write to an existing key is an update and names the revision that it replaced."""
    found = payload(make_event("hooks.kv.write_committed", (b"v", 3, 2, 5, None)))

    assert (found["is_create"], found["previous_revision"]) == (False, 5)


@given(st.binary(max_size=40))
def test_values_round_trip(value: bytes) -> None:
    """A value appears as text or as base64, so that its bytes can always be restored."""
    found = payload(make_event("hooks.kv.write_committed", (value, 3, 2, 5, None)))

    if found["value_encoding"] == "base64":
        assert value == base64.b64decode(found["value"])
    else:
        assert value == found["value"].encode(found["value_encoding"])
    assert len(value) == found["value_size_bytes"]


def test_fields_from_a_newer_release_are_ignored() -> None:
    """A field that a newer release appended to the stored data does not change the payload."""
    for topic, stored in SYSTEM_DATA.items():
        data = (*stored, None) if topic.startswith("hooks.kv.") else stored  # an optional item
        newer = payload(make_event(topic, (*data, "new")))
        assert newer == payload(make_event(topic, data))


def test_an_unknown_event_type_is_shown_as_stored() -> None:
    """An event type from a newer release is shown as raw data, because its fields are unknown."""
    assert payload(make_event("hooks.unknown.99", ((b"a", {b"b": b"\xff"}), 1))) == {
        "key": None,
        "data": [["a", {"b": "/w=="}], 1],
    }


def test_user_event_payload_includes_its_metadata() -> None:
    """A user event is shown with its payload's encoding, size and content type, and its headers."""
    assert payload(user_event(b"\xff", "image/png", {"source": "shop"})) == {
        "key": "k",
        "payload": "/w==",
        "payload_encoding": "base64",
        "payload_size_bytes": 1,
        "content_type": "image/png",
        "headers": {"source": "shop"},
    }


def test_system_event_becomes_a_cloud_event() -> None:
    """The CloudEvent has a stable ID, a sequence in log order and all causation attributes."""
    event = make_event(
        "hooks.kv.delete_committed",
        (5, 2),
        actor="ann",
        correlation_id=3,
        causation_id="other-8",
        hops=2,
        traceparent="00-aa-bb-01",
    )

    assert cloud_event(event, "c1") == {
        "specversion": "1.0",
        "id": "c1-9",
        "source": "urn:tremula:c1",
        "type": "hooks.kv.delete_committed",
        "time": "2023-11-14T22:13:20.123Z",
        "sequence": "00000000000000000009",
        "subject": "k",
        "partitionkey": "k",
        "actor": "ann",
        "correlationid": "c1-3",
        "causationid": "other-8",
        "traceparent": "00-aa-bb-01",
        "hops": 2,
        "datacontenttype": "application/json",
        "dataschema": "urn:tremula:event:hooks.kv.delete_committed:2",
        "data": {
            "key": "k",
            "existed": True,
            "previous_revision": 5,
            "version": 2,
            "reason": "deleted",
            "lease": None,
        },
    }


def test_binary_mode_matches_structured_mode() -> None:
    """In binary mode the attributes become headers, and the body holds only the data."""
    event = make_event("hooks.cluster.node_removed", ("c",))
    headers, body = binary_cloud_event(event, "c1")
    structured = cloud_event(event, "c1")
    assert headers["content-type"] == structured["datacontenttype"]
    assert json.loads(body) == structured["data"]
    for name in ("specversion", "id", "source", "type"):
        assert headers[f"ce-{name}"] == structured[name]
    assert binary_cloud_event(user_event(b"\x00\xff"), "c1")[1] == b"\x00\xff"


def test_unset_attributes_are_omitted() -> None:
    """Attributes that an event lacks are omitted, because CloudEvents has no empty attributes."""
    found = cloud_event(make_event("hooks.cluster.node_removed", ("c",)), "c1")

    assert sorted(found) == sorted(
        [
            "specversion", "id", "source", "type", "time", "sequence", "datacontenttype",
            "dataschema", "data",
        ]
    )  # fmt: skip


DEEP = b"[" * 200 + b"]" * 200


@pytest.mark.parametrize(
    ("body", "content_type", "expected"),
    [
        (b'{"a": [1]}', "application/json", {"data": {"a": [1]}}),
        (b'"a"', "application/vnd.shop+json; charset=utf-8", {"data": "a"}),
        (b"a", "text/plain", {"data": "a"}),
        (b"a", None, {"data": "a"}),
        (b"\xff", None, {"data_base64": "/w=="}),
        (b"{", "application/json", {"data_base64": "ew=="}),
        (b"NaN", "application/json", {"data_base64": "TmFO"}),
        (DEEP, "application/json", {"data_base64": base64.b64encode(DEEP).decode()}),
        (b"[" * 10**5, "application/json", {"data_base64": None}),
    ],
)
def test_user_event_data_is_json_text_or_base64(
    body: bytes, content_type: str | None, expected: Any
) -> None:
    """A CloudEvent carries a JSON payload as JSON, text as a string and anything else as base64."""
    found = cloud_event(user_event(body, content_type), "c1")

    data = {name: value for name, value in found.items() if name.startswith("data")}
    assert content_type == data.pop("datacontenttype", None)
    assert set(expected) == set(data)
    if expected != {"data_base64": None}:
        assert expected == data


def test_headers_of_a_user_event_are_one_attribute() -> None:
    """User headers can have any name, so they are sent as JSON in one extension attribute."""
    found = cloud_event(user_event(b"a", None, {"X-Shop": "1"}), "c1")

    assert json.loads(found["headers"]) == {"X-Shop": "1"}


@pytest.mark.parametrize(
    ("pattern", "complaint"),
    [
        ("hooks.kv.write_committed", None),
        ("hooks.kv.*", None),
        ("hooks.>", None),
        ("hooks.*.node_added", None),
        ("*.kv.>", None),
        (">", None),
        ("orders.*", None),
        ("hooks.kv.write_commited", 'did you mean "hooks.kv.write_committed"?'),
        ("hooks.vk.*", 'did you mean "hooks.kv.*"?'),
        ("hooks.clutser.>", 'did you mean "hooks.cluster.>"?'),
        ("hooks.kv", "no event type matches"),
        ("hooks.kv.was_written", "there are hooks.kv.write_committed, hooks.kv.delete_committed"),
        ("hooks.kv.write_committed.*", "no event type matches"),
        ("hooks..kv", "segment 2 is empty"),
    ],
)
def test_pattern_that_can_never_match_is_rejected(pattern: str, complaint: str | None) -> None:
    """A misspelt pattern is rejected with a suggestion instead of silently never matching."""
    problem = pattern_problem(pattern)

    if complaint is None:
        assert problem is None
    else:
        assert problem is not None
        assert complaint in problem


def test_times_are_rfc_3339() -> None:
    """Timestamps are in UTC and always include milliseconds, even at a whole second."""
    assert timestamp(0) == "1970-01-01T00:00:00.000Z"
    assert timestamp(253_402_300_799_999) == "9999-12-31T23:59:59.999Z"
