"""The body and headers of webhook requests in each format, and body templates."""

import json
import re
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import pytest

from hooks.configuration.webhook_settings import Template
from hooks.webhooks import formats, templating
from hooks.webhooks.secret_files import BUILT_IN_TEMPLATES
from tests.hooks.workbench import CLUSTER_ID, definition, write_event
from tremula.events import cloudevents
from tremula.events.event import Event
from tremula.runtime.api.delivery import Delivery, to_delivery

HOSTILE = '<!channel> "}] {token} <at>all</at> *b* \n\u2028'


def published(payload: bytes, content_type: str | None, revision: int = 5) -> Event:
    """Return a user event with the key "7"."""
    data = (payload, content_type, None)
    return write_event(revision)._replace(topic="orders.paid", key="7", data=data)


def settings(**keys: Any) -> dict[str, Any]:
    """Return the settings of a webhook that is configured with `keys`."""
    handler = definition(type="webhook", url="https://a.example", **keys)
    assert handler.settings is not None
    return {**asdict(handler.settings), "batch_max": handler.batch_max}


def written(events: Sequence[Event], **keys: Any) -> tuple[formats.RequestContent, Any]:
    """Return the request for `events` and its parsed JSON body."""
    found = formats.format_events(
        [to_delivery(event) for event in events], CLUSTER_ID, settings(**keys)
    )
    return found, json.loads(found.body)


def test_batches_with_different_events_have_different_ids() -> None:
    """Batches that end with the same event, as after a resend or a crash, get different IDs."""

    def message_id(*revisions: int) -> str:
        batch = [to_delivery(published(b"{}", "application/json", each)) for each in revisions]
        return formats.message_id(batch, CLUSTER_ID)

    batches = [(5,), (4, 5), (3, 5), (1, 5), (7, 5), (3, 4, 5), (1, 4, 5)]
    assert len({message_id(*batch) for batch in batches}) == len(batches)
    assert message_id(3, 5) == message_id(3, 5)


def test_batch_is_an_ordered_list_even_with_one_event() -> None:
    """A batch is always a list, and each event has its own ID because it may be resent alone."""
    events = [published(b'{"a": %d}' % number, "application/json", number) for number in (1, 2)]
    _, both = written(events, batch_max=8)
    assert [(each["id"], each["data"]) for each in both] == [("c1-1", {"a": 1}), ("c1-2", {"a": 2})]
    _, alone = written(events[1:], batch_max=8)
    assert alone == both[1:]
    assert formats.message_id([to_delivery(each) for each in events], CLUSTER_ID) == "c1-2-2"
    request, cloud_events = written(events, batch_max=8, form="cloudevents")
    assert request.headers["Content-Type"] == "application/cloudevents-batch+json"
    assert [cloudevents.from_structured(each).attributes["id"] for each in cloud_events] == [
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
    """In binary mode the body is the exact payload, and the headers identify the event."""
    request = formats.format_events(
        [to_delivery(event)], CLUSTER_ID, settings(form="cloudevents-binary")
    )
    assert request.headers.get("Content-Type") == kind
    if body is not None:
        assert request.body == body
    lower = {name.lower(): value for name, value in request.headers.items()}
    assert lower["ce-type"] == event.topic
    assert lower["ce-id"] == f"c1-{event.revision}"


def test_thin_payload_links_to_the_event() -> None:
    """A thin payload has the event's URL (`dataref` in a CloudEvent) and none of its content."""
    event, address = published(b"secret", "text/plain"), "https://c.example/api/v1/events/5"
    request, body = written([event], gateway_url="https://c.example/")
    assert body["data"] == {"id": "c1-5", "url": address}
    assert b"secret" not in request.body
    request, body = written([event], gateway_url="https://c.example", form="cloudevents")
    assert body["dataref"] == address
    assert b"secret" not in request.body


def rendered(template: object, event: Event, **keys: Any) -> Any:
    """Render a template for an event, and return the parsed body."""
    read = templating.read(json.dumps(template))
    return json.loads(
        formats.format_template(read, to_delivery(event), CLUSTER_ID, settings(**keys), "t0").body
    )


def test_template_placeholders_are_replaced() -> None:
    """Placeholders use the variables of conditions, and a string that is only a placeholder is
    replaced by the value itself."""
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
    assert rendered(template, event, gateway_url="https://c.example") == {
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
def test_bundled_templates_keep_user_content_as_plain_text(name: Template) -> None:
    """Bundled templates show user content as plain text and never expand the token in it."""
    template = templating.read((BUILT_IN_TEMPLATES / f"{name}.json").read_text())
    event = published(HOSTILE.encode(), "text/plain")._replace(key=HOSTILE)
    request = formats.format_template(template, to_delivery(event), CLUSTER_ID, settings(), "t0ken")
    found = list(_texts(json.loads(request.body)))
    user_texts = [(parent, text) for parent, text in found if "<!channel>" in text]
    assert user_texts
    assert not any("t0ken" in text for _, text in user_texts)
    plain_text_types = {
        Template.SLACK: "plain_text",
        Template.TEAMS: "TextRun",
        Template.PAGERDUTY: None,
    }
    assert {parent.get("type") for parent, _ in user_texts} == {plain_text_types[name]}
    assert ("t0ken" in request.body.decode()) == (name is Template.PAGERDUTY)


def test_bundled_templates_respect_receiver_length_limits() -> None:
    """A huge event fits Slack's 3,000-character text limit and PagerDuty's 1,024 for a summary."""
    event = published(b"x" * 100_000, None)._replace(key="k" * 1_000, topic="t" * 200)

    def render(name: Template) -> Any:
        template = templating.read((BUILT_IN_TEMPLATES / f"{name}.json").read_text())
        found = formats.format_template(template, to_delivery(event), CLUSTER_ID, settings(), "t0")
        return json.loads(found.body)

    assert all(len(block["text"]["text"]) <= 3_000 for block in render(Template.SLACK)["blocks"])
    alert = render(Template.PAGERDUTY)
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
def test_invalid_template_is_rejected(text: str, reason: str) -> None:
    """Invalid JSON and unknown placeholders are rejected, with a suggestion if one is close."""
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


def test_redelivered_event_links_to_the_original() -> None:
    """The URL of a redelivered event has the original revision, not that of the redelivery."""
    event = published(b"1", None)
    again = Delivery(event, event.topic, triggered=False, fact=9)
    body = json.loads(
        formats.format_events([again], CLUSTER_ID, settings(gateway_url="https://c.example")).body
    )
    assert body["data"]["url"].endswith("/events/5")
