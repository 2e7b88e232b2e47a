"""What requests to receivers say of an event, in each form, and templates that fill themselves."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import pytest

from hooks.delivery import Delivery, deliver
from hooks.webhooks import formats, templating
from hooks.webhooks.sending import SHIPPED
from hooks.webhooks.settings import Template
from pubsub import cloudevents
from pubsub.events import Event
from tests.hooks.workbench import CLUSTER_ID, definition, write_event

HOSTILE = '<!channel> "}] {token} <at>all</at> *b* \n\u2028'


def published(payload: bytes, content_type: str | None, revision: int = 5) -> Event:
    """A user's event of the key "7"."""
    data = (payload, content_type, None)
    return write_event(revision)._replace(topic="orders.paid", key="7", data=data)


def settings(**keys: Any) -> dict[str, Any]:
    """Of a webhook, as its table would give them."""
    handler = definition(type="webhook", url="https://a.example", **keys)
    assert handler.settings is not None
    return {**asdict(handler.settings), "batch_max": handler.batch_max}


def written(events: Sequence[Event], **keys: Any) -> tuple[formats.Content, Any]:
    """The request for some events, and its body read."""
    found = formats.format_events(
        [deliver(event) for event in events], CLUSTER_ID, settings(**keys)
    )
    return found, json.loads(found.body)


def test_batches_with_different_events_have_different_ids() -> None:
    """A resent event, or another node after a crash, can end a batch with the same event."""

    def message_id(*revisions: int) -> str:
        batch = [deliver(published(b"{}", "application/json", each)) for each in revisions]
        return formats.message_id(batch, CLUSTER_ID)

    batches = [(5,), (4, 5), (3, 5), (1, 5), (7, 5), (3, 4, 5), (1, 4, 5)]
    assert len({message_id(*batch) for batch in batches}) == len(batches)
    assert message_id(3, 5) == message_id(3, 5)


def test_a_batch_is_a_list_in_order_also_of_one() -> None:
    """Each event has its id: one that was in a batch may come again alone."""
    events = [published(b'{"a": %d}' % number, "application/json", number) for number in (1, 2)]
    _, both = written(events, batch_max=8)
    assert [(each["id"], each["data"]) for each in both] == [("c1-1", {"a": 1}), ("c1-2", {"a": 2})]
    _, alone = written(events[1:], batch_max=8)
    assert alone == both[1:]
    assert formats.message_id([deliver(each) for each in events], CLUSTER_ID) == "c1-2-2"
    request, clouds = written(events, batch_max=8, form="cloudevents")
    assert request.headers["Content-Type"] == "application/cloudevents-batch+json"
    assert [cloudevents.from_structured(each).attributes["id"] for each in clouds] == [
        "c1-1",
        "c1-2",
    ]


@pytest.mark.parametrize(
    ("event", "body", "kind"),
    [
        (published(b'{"a":  1}', "application/json"), b'{"a":  1}', "application/json"),
        (published(b'{"a":  1}', None), b'{"a":  1}', "application/json"),
        (published(b"some text", None), b"some text", None),
        (published(b"\xff\x00", None), b"\xff\x00", None),
        (published("\u00e9".encode(), "text/plain"), "\u00e9".encode(), "text/plain"),
        (write_event(value=b"v"), None, "application/json"),
    ],
    ids=["json", "json of no type", "text of no type", "bytes", "text", "of the cluster"],
)
def test_a_binary_cloud_event_has_the_payload_as_its_body(
    event: Event, body: bytes | None, kind: str | None
) -> None:
    """To the byte, and whoever reads it finds the event that the other mode has."""
    request = formats.format_events(
        [deliver(event)], CLUSTER_ID, settings(form="cloudevents-binary")
    )
    assert request.headers.get("Content-Type") == kind
    if body is not None:
        assert request.body == body
    lower = {name.lower(): value for name, value in request.headers.items()}
    found = cloudevents.from_binary(lower, request.body)
    assert found.attributes["type"] == event.topic
    assert found.attributes["id"] == f"c1-{event.revision}"


def test_a_thin_payload_says_where_the_event_is() -> None:
    """And nothing of what it says; CloudEvents have an attribute for that."""
    event, address = published(b"secret", "text/plain"), "https://c.example/api/v1/events/5"
    request, body = written([event], gateway_url="https://c.example/")
    assert body["data"] == {"id": "c1-5", "url": address}
    assert b"secret" not in request.body
    request, body = written([event], gateway_url="https://c.example", form="cloudevents")
    assert body["dataref"] == address
    assert b"secret" not in request.body


def filled(template: object, event: Event, **keys: Any) -> Any:
    """The document of a template for an event."""
    read = templating.read(json.dumps(template))
    return json.loads(
        formats.format_template(read, deliver(event), CLUSTER_ID, settings(**keys), "t0").body
    )


def test_a_template_has_values_in_its_places() -> None:
    """With the names of conditions; a text that is one place becomes the value."""
    event = published(b'{"total": 12, "of": {"name": "Zo\xc3\xab"}}', "application/json")
    template = {
        "total": "{json.total}",
        "line": ["{event.topic}/{event.key}: {json.of.name:2} for {json.total}", 7, None],
        "all": "{json}",
        "missing": "{json.nothing}",
        "in a text": "[{json.nothing.more}]",
        "place": "{id} {url} {token} {time}",
        "text": "{text:5}",
        "literal": "{{DATE(2026-01-01T00:00:00Z, SHORT)}} { }",
    }
    assert filled(template, event, gateway_url="https://c.example") == {
        "total": 12,
        "line": ["orders.paid/7: Zo for 12", 7, None],
        "all": {"total": 12, "of": {"name": "Zo\u00eb"}},
        "missing": None,
        "in a text": "[]",
        "place": "c1-5 https://c.example/api/v1/events/5 t0 2023-11-14T22:13:20.000Z",
        "text": '{"tot',
        "literal": "{{DATE(2026-01-01T00:00:00Z, SHORT)}} { }",
    }


@pytest.mark.parametrize("name", Template)
def test_what_users_write_stays_text_in_what_is_shipped(name: Template) -> None:
    """In places where receivers read no markup, and without the token being put into it."""
    template = templating.read((SHIPPED / f"{name}.json").read_text())
    event = published(HOSTILE.encode(), "text/plain")._replace(key=HOSTILE)
    request = formats.format_template(template, deliver(event), CLUSTER_ID, settings(), "t0ken")
    found = list(_texts(json.loads(request.body)))
    shown = [(parent, text) for parent, text in found if "<!channel>" in text]
    assert shown
    assert not any("t0ken" in text for _, text in shown)
    marks = {Template.SLACK: "plain_text", Template.TEAMS: "TextRun", Template.PAGERDUTY: None}
    assert {parent.get("type") for parent, _ in shown} == {marks[name]}
    assert ("t0ken" in request.body.decode()) == (name is Template.PAGERDUTY)


def test_the_longest_event_fits_what_receivers_take() -> None:
    """Slack refuses a text above 3,000 characters, PagerDuty a summary above 1,024."""
    event = published(b"x" * 100_000, None)._replace(key="k" * 1_000, topic="t" * 200)

    def of(name: Template) -> Any:
        template = templating.read((SHIPPED / f"{name}.json").read_text())
        found = formats.format_template(template, deliver(event), CLUSTER_ID, settings(), "t0")
        return json.loads(found.body)

    assert all(len(block["text"]["text"]) <= 3_000 for block in of(Template.SLACK)["blocks"])
    alert = of(Template.PAGERDUTY)
    assert len(alert["payload"]["summary"]) <= 1_024
    assert len(alert["dedup_key"]) <= 255


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ('{"a": "{evnt.topic}"}', "there is no {evnt.topic}"),
        ('{"a": "{event.topc}"}', "there is no {event.topc}: {event.topic}?"),
        ('{"a": "{id.x}"}', "there is no {id.x}"),
        ("{", "Expecting property name"),
    ],
)
def test_a_place_that_is_none_is_refused(text: str, reason: str) -> None:
    """With the nearest right one."""
    with pytest.raises(ValueError, match="^" + re.escape(reason)):
        templating.read(text)


def _texts(part: Any, parent: Any = None) -> Any:
    if isinstance(part, str):
        yield parent, part
    elif isinstance(part, dict):
        for value in part.values():
            yield from _texts(value, part)
    elif isinstance(part, list):
        for value in part:
            yield from _texts(value, parent)


def test_a_redelivered_event_has_its_own_address() -> None:
    """Not that of the fact that hands it out again."""
    event = published(b"1", None)
    again = Delivery(event, event.topic, triggered=False, fact=9)
    body = json.loads(
        formats.format_events([again], CLUSTER_ID, settings(gateway_url="https://c.example")).body
    )
    assert body["data"]["url"].endswith("/events/5")
