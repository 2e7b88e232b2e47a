"""The topics, delivery ids and handshakes of the senders of incoming webhooks."""

import pytest

from hooks.webhooks import signing
from hooks.webhooks.incoming_bodies import form_as_json
from hooks.webhooks.incoming_providers import PROVIDERS, topic_of
from tremula.events.topics import validate_topic

ODD = (
    b"", b"\xff\x00", b"[" * 100_000, b'{"id":' * 50_000, b"[]", b"7", b'{"id": "\\ud800"}',
    b'{"type": "\\udfff", "event": {"type": "\\ud800"}}', b'{"event": "x"}', b'{"event": [1]}',
    b'{"id": {"a": 1}, "type": ["x"], "event_id": null}', b'{"type": 1e999}', b"a=%ff", b"a=\xff",
)  # fmt: skip


def test_duplicates_are_detected_by_signed_content() -> None:
    """A request with the same body is a duplicate, even if its unsigned delivery ID differs."""
    github = PROVIDERS["github"].dedup_id
    assert github({"x-github-delivery": "1"}, b"a") == github({}, b"a") != github({}, b"b")
    assert PROVIDERS["stripe"].dedup_id({}, b'{"id": "evt_1"}') == "evt_1"


def test_gitlab_events_with_the_same_body_are_not_duplicates() -> None:
    """GitLab's idempotency key distinguishes repeated test requests."""
    gitlab, body = PROVIDERS["gitlab"].dedup_id, b'{"id": 1}'
    assert gitlab({"idempotency-key": "1"}, body) != gitlab({"idempotency-key": "2"}, body)
    assert gitlab({}, body) == gitlab({}, body) != gitlab({}, b"")


@pytest.mark.parametrize("prefix", ["x-shopify-", "shopify-"])
def test_shopify_events_with_the_same_body_are_not_duplicates(prefix: str) -> None:
    """The topic, the shop and the event id each distinguish events. A webhook id counts only
    without an event id."""
    shopify = PROVIDERS["shopify"].dedup_id
    names = [prefix + name for name in ("topic", "shop-domain", "event-id", "webhook-id")]
    first = dict.fromkeys(names, "a")
    is_new = [shopify({**first, name: "b"}, b"{}") != shopify(first, b"{}") for name in names]
    assert is_new == [True, True, True, False]
    assert shopify({names[3]: "a"}, b"{}") != shopify({names[3]: "b"}, b"{}")


@pytest.mark.parametrize("name", PROVIDERS)
@pytest.mark.parametrize("body", ODD, ids=range(len(ODD)))
def test_any_body_can_be_published(name: str, body: bytes) -> None:
    """Any signed body yields a valid topic and a delivery ID that can be encoded."""
    sender = PROVIDERS[name]
    assert form_as_json(body) is None
    assert sender.event_type({}, body).encode() is not None
    assert sender.dedup_id({signing.ID: "m", "idempotency-key": "k"}, body).encode()
    assert validate_topic(topic_of("a.>", sender.event_type({}, body), nested=True)) is None
    assert sender.handshake(body) in (None, {"type": 1})


@pytest.mark.parametrize(
    ("event", "flat", "nested"),
    [
        ("Merge Request Hook", "a.Merge-Request-Hook", "a.Merge-Request-Hook"),
        ("..x/ /y.", "a.x-y", "a.x.y"),
        ("*.>", "a.event", "a.event"),
        ("", "a.event", "a.event"),
        ("x." * 17, "a." + "x-" * 16 + "x", "a." + "x." * 14 + "x-x-x"),
    ],
)
def test_any_event_name_becomes_a_valid_topic(event: str, flat: str, nested: str) -> None:
    """Invalid characters are replaced, and a topic never has too many segments."""
    assert topic_of("a.>", event, nested=False) == flat
    assert topic_of("a.>", event, nested=True) == nested
    assert validate_topic(nested) is None
    assert topic_of("a.b", event, nested=True) == "a.b"


@pytest.mark.parametrize(
    ("name", "body", "wants_reply"),
    [
        ("slack", b"command=%2Frecall&text=milk", True),
        ("slack", b'{"type": "event_callback", "event": {"type": "app_mention"}}', False),
        ("slack", b'{"type": "app_rate_limited"}', False),
        ("discord", b'{"type": 2, "data": {}}', True),
        ("discord", b'{"type": 1, "event": {"type": "ENTITLEMENT_CREATE"}}', False),
    ],
)
def test_chat_notifications_need_no_reply(name: str, body: bytes, wants_reply: bool) -> None:
    """Only commands and other interactions wait for a handler."""
    assert PROVIDERS[name].wants_reply(body) == wants_reply


def test_handshake_requests_get_a_response() -> None:
    """The handshakes that Slack and Discord send before any event get the expected response."""
    slack, discord = PROVIDERS["slack"], PROVIDERS["discord"]
    challenge = b'{"type": "url_verification", "challenge": "abc"}'
    assert slack.handshake(challenge) == {"challenge": "abc"}
    assert slack.handshake(b"token=x&text=a") is None
    assert not slack.is_probe(b"command=%2Fa&text=ssl_check%3D1")
    assert discord.handshake(b'{"type": 1}') == {"type": 1}
    assert discord.handshake(b'{"type": 2}') is None
    assert discord.handshake(b'{"type": 1, "event": {}}') is None
