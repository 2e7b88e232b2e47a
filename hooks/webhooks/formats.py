"""Build the body and content headers of a webhook request in its configured format. Pure code."""

from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any, Final, NamedTuple

from hooks.configuration.webhook_settings import Form
from hooks.webhooks import templating
from tremula.events import cloudevents
from tremula.events.ancestry import event_id
from tremula.events.event import PublishedData
from tremula.runtime.api.delivery import Delivery
from tremula.values import exact_json

_JSON: Final = "application/json"
_EVENT_PATH: Final = "/api/v1/events/"


class RequestContent(NamedTuple):
    """The headers and body that depend on the events."""

    headers: Mapping[str, str]
    body: bytes


def message_id(deliveries: Sequence[Delivery], cluster_id: str) -> str:
    """Return the request's `webhook-id`, which is the same for every retry.

    A batch's id differs from those of its events, which may be resent alone, and from that of any
    other batch, because a receiver drops a request whose id it has seen.
    """
    revisions = [delivery.event.revision for delivery in deliveries]
    last, count = event_id(cluster_id, revisions[-1]), len(revisions)
    if count == 1:
        return last
    if revisions == list(range(revisions[0], revisions[0] + count)):
        return f"{last}-{count}"
    digest = sha256(",".join(map(str, revisions)).encode()).hexdigest()
    return f"{last}-{count}-{digest[:16]}"


def format_content(
    deliveries: Sequence[Delivery],
    cluster_id: str,
    settings: Mapping[str, Any],
    template: str | None,
    token: str,
) -> RequestContent:
    """Format events with the text of a template, or without one in the configured form."""
    if template is None:
        return format_events(deliveries, cluster_id, settings)
    return format_template(templating.read(template), deliveries[-1], cluster_id, settings, token)


def format_events(
    deliveries: Sequence[Delivery], cluster_id: str, settings: Mapping[str, Any]
) -> RequestContent:
    """Format events as Standard Webhooks or CloudEvents.

    A handler that takes batches always gets a list, even of one event.
    """
    form, gateway, is_batch = settings["form"], settings["gateway_url"], settings["batch_max"] > 1
    if form == Form.BINARY:
        return _binary(deliveries[-1], cluster_id, gateway)
    build = _standard if form == Form.STANDARD else _cloud_event
    events = [build(delivery, cluster_id, gateway, is_batch) for delivery in deliveries]
    content_type = _JSON
    if form == Form.CLOUDEVENTS:
        content_type = f"application/cloudevents{'-batch' if is_batch else ''}+json"
    return RequestContent(
        {"Content-Type": content_type}, _encode(events if is_batch else events[0])
    )


def format_template(
    template: object, delivery: Delivery, cluster_id: str, settings: Mapping[str, Any], token: str
) -> RequestContent:
    """Format an event with a template."""
    gateway = settings["gateway_url"]
    given = {
        "id": message_id([delivery], cluster_id),
        "url": _event_url(delivery, gateway) if gateway else None,
        "token": token,
    }
    return RequestContent(
        {"Content-Type": _JSON}, _encode(templating.fill(template, delivery, given))
    )


def _standard(
    delivery: Delivery, cluster_id: str, gateway: str | None, is_batch: bool
) -> dict[str, Any]:
    event = delivery.exact_cloud_event(cluster_id)
    data = event.get("data", event.get("data_base64"))
    if gateway:
        data = {"id": event["id"], "url": _event_url(delivery, gateway)}
    own_id = {"id": event["id"]} if is_batch else {}
    mark = {"erased": True} if delivery.event.is_erased else {}
    return {**own_id, "type": delivery.topic, "timestamp": event["time"], "data": data, **mark}


def _cloud_event(
    delivery: Delivery, cluster_id: str, gateway: str | None, is_batch: bool = False
) -> dict[str, Any]:
    event = delivery.exact_cloud_event(cluster_id)
    if gateway:
        event = {name: value for name, value in event.items() if name not in _CONTENT}
        event["dataref"] = _event_url(delivery, gateway)  # a documented extension
    return event


_CONTENT: Final = ("data", "data_base64", "datacontenttype", "dataschema")


def _binary(delivery: Delivery, cluster_id: str, gateway: str | None) -> RequestContent:
    structured = _cloud_event(delivery, cluster_id, gateway)
    headers, body = cloudevents.to_binary(cloudevents.from_structured(structured))
    if not (gateway or delivery.event.is_system):
        body = delivery.event.data[PublishedData.PAYLOAD]  # byte for byte as published
    content_type = headers.pop("content-type", None)
    if content_type is None and not isinstance(structured.get("data"), str | None):
        content_type = _JSON  # the event has no content type, but receivers need one to parse JSON
    return RequestContent(
        {**headers, **({"Content-Type": content_type} if content_type else {})}, body
    )


def _event_url(delivery: Delivery, gateway: str) -> str:
    return f"{gateway.rstrip('/')}{_EVENT_PATH}{delivery.event.revision}"


def _encode(document: object) -> bytes:
    return exact_json.dumps(document).encode()
