"""`content()` returns the user's own data for events, keys and jobs alike."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tremula.events.event import Event
from tremula.runtime.api.delivery import (
    TRIGGER_HEADER,
    TRIGGER_TOPIC,
    Delivery,
    payload_bytes,
    to_delivery,
)
from tremula.values import exact_json

TOTAL = b'{"total":1}'
WRITTEN = "hooks.kv.write_committed"


def event(topic: str, *data: object) -> Event:
    """Return an event with the given stored data."""
    return Event(1, topic, "k", data, None, None, None, 0, None, 0, 0, 0, 0)


@pytest.mark.parametrize(
    ("body", "content_type", "expected"),
    [
        (TOTAL, None, {"total": 1}),
        (b"\xef\xbb\xbf" + TOTAL, None, {"total": 1}),
        (TOTAL, "Application/JSON; charset=utf-8", {"total": 1}),
        (TOTAL, "application/vnd.shop+json", {"total": 1}),
        (TOTAL, "application/x-www-form-urlencoded", {"total": 1}),
        (TOTAL, "text/plain", TOTAL.decode()),
        (TOTAL, "application/octet-stream", TOTAL),
        ("Jānis".encode(), None, "Jānis"),
        (b"NaN", None, "NaN"),
        (b"", None, ""),
        (b"\xff", None, b"\xff"),
        pytest.param(b"[" * 100_000, None, "[" * 100_000, id="deep"),
    ],
)
def test_content_is_decoded(body: bytes, content_type: str | None, expected: object) -> None:
    """Events, keys and jobs follow one rule, except that a job of plain bytes stays bytes."""
    published = event("orders", body, content_type, None)
    assert to_delivery(published).content() == expected
    job = Delivery(published, "orders", False, is_job=True)
    assert job.content() == (body if content_type is None else expected)
    if content_type is None:
        assert to_delivery(event(WRITTEN, body, 1, 1, 0, None)).content() == expected


def test_invalid_json_is_an_error_if_declared() -> None:
    """A handler never gets a string where the publisher promised JSON."""
    with pytest.raises(ValueError, match="Expecting"):
        to_delivery(event("orders", b"{", "application/json", None)).content()


def test_content_of_other_events() -> None:
    """A deleted key has none, a system event has its fields, and a trigger imitates its topic."""
    assert to_delivery(event("hooks.kv.delete_committed", 1, 1)).content() is None
    added = to_delivery(event("hooks.cluster.node_added", "b", "b:1", "learner"))
    assert added.content() == added.payload()
    for topic, body in (("orders", TOTAL), (WRITTEN, b'{"value": "{\\"total\\":1}"}')):
        triggered = event(TRIGGER_TOPIC, body, None, {TRIGGER_HEADER: topic})
        assert to_delivery(triggered).content() == {"total": 1}


def test_a_cloud_event_has_plain_numbers() -> None:
    """Users can pass it to `json.dumps`, although handlers receive the original notation."""
    delivery = to_delivery(event("orders", b'{"total":1.10}', "application/json", None))
    assert json.dumps(delivery.cloud_event("c")["data"]) == '{"total": 1.1}'
    assert exact_json.dumps(delivery.exact_cloud_event("c")["data"]) == '{"total": 1.10}'


def test_only_the_stack_limits_the_depth_of_a_triggered_payload() -> None:
    """Beyond that, the error is one that a trigger reports as malformed."""
    deep = b"[" * 10_000 + b"1.10" + b"]" * 10_000
    assert payload_bytes(WRITTEN, deep) == deep
    usual_size = threading.stack_size(512 * 1024)
    try:
        with ThreadPoolExecutor(1) as pool, pytest.raises(ValueError, match="nested too deep"):
            pool.submit(payload_bytes, WRITTEN, deep).result()
    finally:
        threading.stack_size(usual_size)
