"""To handlers, a triggered event on a user topic looks like a published event."""

from typing import Any

import pytest

from hooks.conditions.condition import condition
from tests.harness.entries import Driver
from tests.hooks.replicated.registering import define, policy, register
from tests.hooks.workbench import CLUSTER_ID
from tremula.events import publisher
from tremula.events.event import Event
from tremula.runtime.api.delivery import (
    TRIGGER_HEADER,
    TRIGGER_TOPIC,
    Delivery,
    payload_bytes,
    to_delivery,
)

PAYLOADS = [
    (b'{"total": 5}', "application/json"),
    (b'{"total": 5}', "application/vnd.shop+json"),
    ("gr\u00fc\u00dfe, {no json".encode(), "text/plain; charset=utf-8"),
    (b"\xff\x00", "image/png"),
    (b"", None),
]


def with_handler() -> Driver:
    """Return a driver with a registered handler for `orders.>` and its group."""
    driver = Driver()
    register(driver, "a", policy())
    define(driver, "hook.audit")
    return driver


def published_and_triggered(
    key: str | None, payload: bytes, content_type: str | None
) -> tuple[Delivery, Delivery]:
    """Return the deliveries of the same event, once published and once triggered by one actor."""
    driver = with_handler()
    event = ("orders.created", key, payload, content_type)
    published = driver.do("publish", *event, actor="alice")
    triggered, _ = driver.do("hook.trigger", *event, actor="alice")
    one, other = (driver.events(revision)[0] for revision in (published, triggered))
    return to_delivery(one), to_delivery(other)


@pytest.mark.parametrize(("payload", "content_type"), PAYLOADS)
def test_triggered_event_has_the_shape_of_a_published_one(
    payload: bytes, content_type: str | None
) -> None:
    """A triggered event differs from a published one only in its position and `triggered` flag."""
    real, triggered = published_and_triggered("k", payload, content_type)
    assert without_position(triggered.event) == without_position(real.event)
    assert (triggered.topic, triggered.triggered) == (real.topic, True)
    assert triggered.payload() == real.payload()
    document = triggered.cloud_event(CLUSTER_ID)
    assert document.pop("triggered") is True
    own = ("id", "sequence")
    expected = {n: v for n, v in real.cloud_event(CLUSTER_ID).items() if n not in own}
    assert {n: v for n, v in document.items() if n not in own} == expected
    again = Delivery.from_wire(json_of(triggered.to_wire()))
    assert again.payload() == real.payload()


def without_position(event: Event) -> Event:
    """Return the event with its log position and stored size set to zero."""
    return event._replace(revision=0, log_index=0, ordinal=0, size_bytes=0)


def json_of(wire: list[Any]) -> list[Any]:
    """Return a delivery as the handler host receives it, with a list instead of a tuple."""
    return [list(wire[0]), *wire[1:]]


@pytest.mark.parametrize(
    "text",
    [
        "json.total == 5",
        'data.content_type == "application/json"',
        'data.payload_size_bytes == 12 && data.payload.contains("total")',
        'event.topic == "orders.created" && event.actor == "alice"',
        "size(data.headers) == 0",
    ],
)
def test_conditions_treat_triggered_and_published_events_alike(text: str) -> None:
    """Conditions on `data`, `json` and `event` hold for triggered and published events alike."""
    parsed = condition(text)
    assert not isinstance(parsed, tuple), parsed
    real, triggered = published_and_triggered(None, b'{"total": 5}', "application/json")
    assert parsed.decide(real) is True
    assert parsed.decide(triggered) is True


def test_keyless_trigger_is_partitioned_by_the_trigger_topic() -> None:
    """A trigger without a key is ordered by the topic it is logged under."""
    _, triggered = published_and_triggered(None, b"", None)
    assert triggered.order_key == TRIGGER_TOPIC
    assert published_and_triggered("k", b"", None)[1].order_key == "k"


def test_trigger_logged_by_an_older_release_is_readable() -> None:
    """A trigger of an older format, which has JSON for every topic, is still delivered."""
    data = (b'{"total": 5}', "application/json", {TRIGGER_HEADER: "orders.created"})
    event = Event(7, TRIGGER_TOPIC, "k", data, None, None, None, 0, None, 0, 5, 0, 30)
    payload = to_delivery(event).payload()
    assert (payload["payload"], payload["content_type"]) == ('{"total": 5}', "application/json")
    assert publisher.payload(event)["payload"] == {"total": 5}


def test_log_shows_the_trigger_payload_by_its_content_type() -> None:
    """The log shows a trigger's payload as JSON only if it is valid and has a JSON type."""
    driver = with_handler()
    for payload, content_type, expected in (
        (b"5", "application/json", 5),
        (b"5", "text/plain", "5"),
        (b"\xff", "image/png", "/w=="),
        (b"{", "application/json", "{"),
        (b"1.50", "application/json", 1.5),
    ):
        revision, _ = driver.do("hook.trigger", "orders.a", None, payload, content_type)
        logged = publisher.payload(driver.events(revision)[0])
        assert logged == {"topic": "orders.a", "key": None, "payload": expected}
    read = publisher.cloud_event(driver.events(revision)[0], CLUSTER_ID)["data"]["payload"]
    assert str(read) == "1.50"


@pytest.mark.parametrize(
    ("topic", "payload", "expected"),
    [
        ("orders.a", b"\xff", b"\xff"),
        ("orders.a", "{no json", b"{no json"),
        ("orders.a", {"total": 5}, b'{"total": 5}'),
        ("orders.a", None, b""),
        ("hooks.kv.write_committed", None, b"{}"),
        ("hooks.kv.write_committed", {"key": "k"}, b'{"key": "k"}'),
        ("hooks.kv.write_committed", b'{"key":"k"}', b'{"key": "k"}'),
    ],
)
def test_accepted_trigger_payloads(topic: str, payload: object, expected: bytes) -> None:
    """A user topic accepts any payload, and a system topic accepts a JSON value or JSON bytes."""
    assert payload_bytes(topic, payload) == expected


@pytest.mark.parametrize(
    "payload", [b"{no json", b"\xff", b"NaN", b"[" * 100_000, object(), float("nan")]
)
def test_system_topic_accepts_only_json(payload: object) -> None:
    """A payload for a system topic that is not JSON is rejected before an event is created."""
    with pytest.raises((ValueError, TypeError)):
        payload_bytes("hooks.kv.write_committed", payload)


def test_trigger_payload_preserves_json_numbers() -> None:
    """JSON bytes keep their numbers as written, even those too large for the protocol."""
    numbers = b"[%d, 10.00, 1e400]" % 10**30
    assert payload_bytes("hooks.kv.ttl_expired", numbers) == numbers


def test_trigger_stores_its_payload_content_type_and_actor() -> None:
    """A trigger stores arbitrary bytes with their content type, and the caller as the actor."""
    driver = with_handler()
    trigger = ("hook.trigger", "orders.created", "k", b"\xff\x00")
    revision, _ = driver.do(*trigger, "image/png", actor="alice")
    event = driver.events(revision)[0]
    assert (event.data[:2], event.actor) == ((b"\xff\x00", "image/png"), "alice")
    revision, _ = driver.do(*trigger, None)
    assert driver.events(revision)[0].data[1] is None
    for invalid in (5, "t" * 257):
        assert driver.do(*trigger, invalid).code == "malformed"
