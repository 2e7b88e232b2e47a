"""Conversion to and from CloudEvents, checked against the public `cloudevents` package."""

import json
from typing import Any
from urllib.parse import unquote

import pytest
from cloudevents.core.bindings.http import (
    HTTPMessage,
    from_binary_event,
    from_structured_event,
    to_binary_event,
    to_structured_event,
)
from cloudevents.core.v1.event import CloudEvent as PublicEvent
from hypothesis import assume, given
from hypothesis import strategies as st

from tremula.events.cloudevents import (
    CloudEvent,
    InvalidCloudEvent,
    from_structured,
    from_user_event,
    to_binary,
    to_publication,
    to_structured,
)
from tremula.events.event import Event
from tremula.values import exact_json

REQUIRED = {"specversion": "1.0", "id": "7", "source": "/shop", "type": "orders.created"}

texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=12)
bodies = st.binary(max_size=30) | texts.map(str.encode)
json_values = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**53), 2**53) | texts,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=8,
)
content_types = st.sampled_from(
    [None, "text/plain", "text/plain; charset=utf-8", "image/png", "application/octet-stream"]
)
headers = st.none() | st.dictionaries(texts, texts, min_size=1, max_size=3)
keys = st.none() | st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=6)


def user_event(
    body: bytes, content_type: str | None = None, found: Any = None, key: str | None = None
) -> Event:
    data = (body, content_type, found)
    return Event(
        9, "orders.created", key, data, "ann", 3, None, 1, None, 1_700_000_000_123, 7, 0, 9
    )


@pytest.mark.slow
@given(bodies, content_types, headers, keys)
def test_an_event_round_trips_in_both_modes(
    body: bytes, content_type: str | None, found: dict[str, str] | None, key: str | None
) -> None:
    """Exporting an event and publishing it again preserves it, in structured and binary mode."""
    assume(content_type is not None or not _is_json(body))
    event = from_user_event(user_event(body, content_type, found, key), "c1")
    structured = from_structured(exact_json.loads(exact_json.dumps(to_structured(event))))
    for read in (structured, from_binary(*to_binary(event))):
        published = to_publication(read)
        assert (published.topic, published.key, published.payload) == ("orders.created", key, body)
        assert (published.content_type, published.headers) == (content_type, found)
        assert (published.message_id, published.correlation_id) == ("c1-9", "c1-3")


def from_binary(headers: dict[str, str], body: bytes) -> CloudEvent:
    """Read binary mode as a receiver would. Tremula only writes it."""
    found: Any = {name[3:]: unquote(text) for name, text in headers.items() if name[:3] == "ce-"}
    if "content-type" in headers:
        found["datacontenttype"] = headers["content-type"]
    return from_structured(found)._replace(data=body or None)


def _is_json(body: bytes) -> bool:
    try:
        json.loads(body)
    except ValueError:
        return False
    return True


@pytest.mark.slow
@given(json_values, st.sampled_from(["application/json", None]))
def test_json_stays_the_same_value(value: Any, content_type: str | None) -> None:
    """A JSON payload, with or without a content type, is embedded in structured mode by value."""
    body = json.dumps(value).encode()
    event = from_user_event(user_event(body, content_type), "c1")
    assert to_structured(event)["data"] == value
    read = from_structured(json.loads(exact_json.dumps(to_structured(event))))
    assert read.data is not None
    assert json.loads(read.data) == value
    assert from_binary(*to_binary(event)).data == body


@pytest.mark.slow
@given(bodies, content_types, headers, keys)
def test_the_public_package_reads_ours(
    body: bytes, content_type: str | None, found: dict[str, str] | None, key: str | None
) -> None:
    """The public package reads the same attributes from our output in both modes."""
    event = from_user_event(user_event(body, content_type, found, key), "c1")
    message = HTTPMessage({}, exact_json.dumps(to_structured(event)).encode())
    for public in (
        from_structured_event(message),
        from_binary_event(HTTPMessage(*to_binary(event))),
    ):
        assert (public.get_id(), public.get_source()) == ("c1-9", "urn:tremula:c1")
        assert (public.get_type(), public.get_subject()) == ("orders.created", key)
        assert public.get_datacontenttype() == content_type
        time = public.get_time()
        assert time is not None
        assert time.timestamp() == 1_700_000_000.123
        assert public.get_extension("actor") == "ann"
        if found:
            assert json.loads(public.get_extension("headers")) == found


@pytest.mark.slow
@given(
    st.text(st.characters(exclude_categories=["Cs", "Cc"]), min_size=1, max_size=8),
    st.dictionaries(texts, json_values, min_size=1, max_size=3),
)
def test_we_read_what_the_public_package_writes(subject: str, data: dict[str, Any]) -> None:
    """An external event's type becomes the topic and its other attributes are kept, in both
    modes."""
    public = PublicEvent(
        {**REQUIRED, "subject": subject, "datacontenttype": "application/json", "shade": "blue"},
        data,
    )
    structured, binary = to_structured_event(public), to_binary_event(public)
    for event in (
        from_structured(json.loads(structured.body)),
        from_binary(binary.headers, binary.body),
    ):
        published = to_publication(event)
        assert (published.topic, published.key) == ("orders.created", subject)
        assert published.content_type == "application/json"
        assert json.loads(published.payload) == data
        kept = published.headers or {}
        assert (kept["ce-id"], kept["ce-source"], kept["ce-shade"]) == ("7", "/shop", "blue")
        assert published.message_id == "/shop 7"


def test_data_without_a_type_is_json() -> None:
    """Data without a content type is JSON, as the specification says, unless Tremula exported
    it."""
    published = to_publication(from_structured({**REQUIRED, "data": "text"}))
    assert (published.payload, published.content_type) == (b'"text"', "application/json")
    ours = {**REQUIRED, "source": "urn:tremula:c1", "data": "text"}
    assert to_publication(from_structured(ours)).payload == b"text"
    none = from_structured(REQUIRED)
    assert none.data is None
    assert to_publication(none).payload == b""
    assert from_structured({**REQUIRED, "data_base64": "/w=="}).data == b"\xff"
    assert from_structured({**REQUIRED, "datacontenttype": "text/x", "data": 5}).data == b"5"


@pytest.mark.parametrize(
    ("value", "complaint"),
    [
        ([], "JSON object"),
        ({**REQUIRED, "id": ""}, "id: "),
        ({**REQUIRED, "source": 5}, "source: "),
        ({**REQUIRED, "specversion": "0.3"}, "expected 1.0"),
        ({**REQUIRED, "Shade": "x"}, "name"),
        ({**REQUIRED, "shade": 1.5}, "shade: "),
        ({**REQUIRED, "shade": []}, "shade: "),
        ({**REQUIRED, "time": "yesterday"}, "RFC 3339"),
        ({**REQUIRED, "data": 1, "data_base64": "AA=="}, "not both"),
        ({**REQUIRED, "data_base64": "*"}, "base64"),
        ({**REQUIRED, "data_base64": 7}, "base64"),
        ({**REQUIRED, "data": float("nan")}, "not valid JSON"),
        ({**REQUIRED, "data": "\ud800"}, "data: contains an unpaired surrogate"),
        ({**REQUIRED, "shade": "\ud800"}, "shade: contains an unpaired surrogate"),
    ],
)
def test_an_invalid_cloud_event_is_rejected(value: Any, complaint: str) -> None:
    """The error for an invalid CloudEvent says what is wrong with it."""
    with pytest.raises(InvalidCloudEvent) as caught:
        from_structured(value)
    assert complaint in str(caught.value)


@pytest.mark.parametrize(
    ("more", "complaint"),
    [
        ({"type": "hooks.kv.write_committed"}, "reserved for system events"),
        ({"type": "com..x"}, "segment 2"),
        ({"headers": "[]"}, "headers: "),
        ({"headers": '{"a": 1}'}, "headers: "),
    ],
)
def test_an_unpublishable_cloud_event_is_rejected(more: dict[str, Any], complaint: str) -> None:
    """A valid CloudEvent with an unusable type or headers is rejected with the reason."""
    with pytest.raises(InvalidCloudEvent) as caught:
        to_publication(from_structured({**REQUIRED, **more}))
    assert complaint in str(caught.value)


def test_a_long_id_is_hashed() -> None:
    """Long ids are hashed into message ids that are bounded and still distinct."""
    found = [
        to_publication(from_structured({**REQUIRED, "id": "x" * n})).message_id for n in (400, 401)
    ]
    assert found[0] != found[1]
    assert all(len(text) == 64 for text in found)


def test_binary_mode_prevents_header_injection() -> None:
    """Binary mode omits an unsafe content type and escapes attributes, to prevent header
    injection."""
    carried, body = to_binary(CloudEvent({**REQUIRED, "datacontenttype": "a\r\nX-Evil: 1"}, b"x"))
    assert "content-type" not in carried
    assert (body, carried["ce-id"]) == (b"x", "7")
    evil, _ = to_binary(CloudEvent({**REQUIRED, "subject": 'a\r\nX: "ü" 100%'}, None))
    assert evil["ce-subject"] == "a%0D%0AX:%20%22%C3%BC%22%20100%25"


@pytest.mark.parametrize(
    "body", [b'"\\ud800"', b'{"a": ["\\uDFFF"]}', b'{"a": 1, "a": 2}', b"1e400", b'[10.00,-0,"a"]']
)
def test_json_payloads_round_trip_exactly(body: bytes) -> None:
    """Numbers keep their spelling, and JSON that cannot be embedded exactly is sent as bytes."""
    event = from_user_event(user_event(body, "application/json"), "c")
    line = exact_json.dumps(to_structured(event), ensure_ascii=False, allow_nan=False)
    line.encode()

    assert to_publication(from_structured(exact_json.loads(line))).payload == body


def test_surrogate_pairs_are_embedded_as_json() -> None:
    """A complete surrogate pair is valid JSON and is embedded as its character."""
    event = from_user_event(user_event(b'"\\ud83d\\ude00"', "application/json"), "c")

    assert to_structured(event)["data"] == "\U0001f600"
