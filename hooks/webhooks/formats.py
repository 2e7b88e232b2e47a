"""What a request says of its events: the body in the form that the receiver wants, and the headers
that belong to it. Deciding code.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any, Final, NamedTuple

from hooks.delivery import Delivery, event_id
from hooks.webhooks import templating
from hooks.webhooks.settings import Form
from pubsub import cloudevents, exact_json

_JSON: Final = "application/json"
_EVENT_PATH: Final = "/api/v1/events/"


class Written(NamedTuple):
    """The part of a request that its events decide."""

    headers: Mapping[str, str]
    body: bytes


def message_id(deliveries: Sequence[Delivery], cluster_id: str) -> str:
    """The same for each repetition; a batch has another one than any of its events, each of which
    may come again alone. Batches with different events have different ids, because a receiver
    drops a request whose id it has seen."""
    revisions = [delivery.event.revision for delivery in deliveries]
    last, count = event_id(cluster_id, revisions[-1]), len(revisions)
    if count == 1:
        return last
    if revisions == list(range(revisions[0], revisions[0] + count)):
        return f"{last}-{count}"
    digest = sha256(",".join(map(str, revisions)).encode()).hexdigest()
    return f"{last}-{count}-{digest[:16]}"


def written(
    deliveries: Sequence[Delivery], cluster_id: str, settings: Mapping[str, Any]
) -> Written:
    """The events as Standard Webhooks or CloudEvents have them; where a handler takes batches, as a
    list, be it of one."""
    form, gateway, is_batch = settings["form"], settings["gateway_url"], settings["batch_max"] > 1
    if form == Form.BINARY:
        return _binary(deliveries[-1], cluster_id, gateway)
    build = _standard if form == Form.STANDARD else _cloud_event
    events = [build(delivery, cluster_id, gateway, is_batch) for delivery in deliveries]
    kind = _JSON
    if form == Form.CLOUDEVENTS:
        kind = f"application/cloudevents{'-batch' if is_batch else ''}+json"
    return Written({"Content-Type": kind}, _dumped(events if is_batch else events[0]))


def of_template(
    template: object, delivery: Delivery, cluster_id: str, settings: Mapping[str, Any], token: str
) -> Written:
    """An event as a template has it."""
    gateway = settings["gateway_url"]
    given = {
        "id": message_id([delivery], cluster_id),
        "url": _address(delivery, gateway) if gateway else None,
        "token": token,
    }
    return Written({"Content-Type": _JSON}, _dumped(templating.fill(template, delivery, given)))


def _standard(
    delivery: Delivery, cluster_id: str, gateway: str | None, is_batch: bool
) -> dict[str, Any]:
    event = delivery.cloud_event(cluster_id)
    data = event.get("data", event.get("data_base64"))
    if gateway:
        data = {"id": event["id"], "url": _address(delivery, gateway)}
    own_id = {"id": event["id"]} if is_batch else {}
    return {**own_id, "type": delivery.topic, "timestamp": event["time"], "data": data}


def _cloud_event(
    delivery: Delivery, cluster_id: str, gateway: str | None, is_batch: bool = False
) -> dict[str, Any]:
    event = delivery.cloud_event(cluster_id)
    if gateway:
        event = {name: value for name, value in event.items() if name not in _CONTENT}
        event["dataref"] = _address(delivery, gateway)  # a documented extension
    return event


_CONTENT: Final = ("data", "data_base64", "datacontenttype", "dataschema")


def _binary(delivery: Delivery, cluster_id: str, gateway: str | None) -> Written:
    structured = _cloud_event(delivery, cluster_id, gateway)
    headers, body = cloudevents.to_binary(cloudevents.from_structured(structured))
    if not (gateway or delivery.event.is_system):
        body = delivery.event.data[0]  # to the byte, as it was published
    kind = headers.pop("content-type", None)
    if kind is None and not isinstance(structured.get("data"), str | None):
        kind = _JSON  # nobody said so, but a receiver reads no JSON that is not called that
    return Written({**headers, **({"Content-Type": kind} if kind else {})}, body)


def _address(delivery: Delivery, gateway: str) -> str:
    return f"{gateway.rstrip('/')}{_EVENT_PATH}{delivery.event.revision}"


def _dumped(document: object) -> bytes:
    return exact_json.dumps(document).encode()
