"""A model of what a webhook must send, given its owner's requests and the log.

It follows docs/reference/webhooks.md and calls no product code: it has its own patterns, signatures
and bodies.

The owner (webhook_owner.py) adds a `Version` for each definition that it requests, and
`Webhook.follow` learns from the log when each took effect. An event's *position* is its revision
or, if it was resent, the revision of that resend.
"""

import json
import math
import re
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from hmac import digest
from typing import Any, Final, NamedTuple

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from tremula.events.event import AuditData, Event, HandlerData, ReplayData

TOPICS: Final = (
    "shop.order.created", "shop.order.paid", "shop.refund.created", "shop.order.item.added",
)  # fmt: skip
FILTER: Final = "json.total > 30"
TEMPLATE: Final = '{"what": "{event.topic}: {json.note:9}", "sum": "{json.total}", "k": "{token}"}'
GATEWAY: Final = "https://gateway.example"
REDELIVERY_TOPICS: Final = ("hooks.group.event_replayed", "hooks.group.event_redriven")
STATUS_TOPIC_PREFIXES: Final = ("hooks.hook.", "hooks.webhook.")
DEFINITIONS: Final = ("webhook.create", "webhook.update", "webhook.rotate")


class Secret(NamedTuple):
    """A signing secret, and the bounds of its expiry by the sending node's clock."""

    text: str | None  # None: the cluster generated it, and the response was lost
    earliest_end_ms: float = math.inf
    latest_end_ms: float = math.inf


@dataclass
class Version:
    """One definition of a webhook."""

    settings: Mapping[str, Any]  # with `url` and `pattern`
    secrets: list[Secret]
    needs_verification: bool = False

    def matches(self, event: Event) -> bool:
        """Return whether an event passes the pattern and the filter."""
        pattern = re.escape(self.settings["pattern"]).replace(r"\*", "[^.]+").replace(">", ".+")
        if not re.fullmatch(pattern, event.topic):
            return False
        return not self.settings.get("filter") or json.loads(event.payload)["total"] > 30


class WebhookState(NamedTuple):
    """The state of a webhook from a revision on."""

    revision: int
    version: int | None  # index into `Webhook.versions`; None before creation and after deletion
    is_enabled: bool


@dataclass
class Webhook:
    """One webhook from its creation to its deletion. A later one may have the same name."""

    name: str
    host: str  # its receiver's host, unique to this webhook
    versions: list[Version]  # the last one may be requested and not committed
    read_up_to: int  # the last revision that `follow` has read
    states: list[WebhookState] = field(default_factory=lambda: [WebhookState(0, None, True)])
    status_events: list[Event] = field(default_factory=list)  # the cluster's own events about it
    events: dict[int, Event] = field(default_factory=dict)  # by position: events that it may send
    resends: list[int] = field(default_factory=list)  # events that the owner asked to resend
    skipped_below: int = 0  # `enable` with a start may have skipped the positions below this
    is_deleted: bool = False

    @property
    def settings(self) -> Mapping[str, Any]:
        """The initial settings. Form, order, batches and retries never change."""
        return self.versions[0].settings

    @property
    def state(self) -> WebhookState:
        return self.states[-1]

    @property
    def on_failure(self) -> str:
        return str(self.settings.get("on_failure", "dead_letter"))

    def follow(self, log: Sequence[Event]) -> None:
        """Read the events that are new since the last call."""
        for event in log[self.read_up_to :]:
            if not event.is_system:
                was_created = self.is_deleted or self.state.version is not None
                if was_created and event.topic.startswith("shop."):
                    self.events[event.revision] = event
            elif self.is_deleted:
                continue
            elif (
                event.topic in REDELIVERY_TOPICS
                and event.data[ReplayData.GROUP] == f"hook.{self.name}"
            ):
                self.status_events.append(event)
                self.events[event.revision] = log[event.data[ReplayData.REVISION] - 1]
            elif event.topic == "hooks.audit.changed" and event.data[AuditData.NAME] == self.name:
                self._apply_request(event.revision, event.data[AuditData.REQUEST])
            elif (
                event.topic.startswith(STATUS_TOPIC_PREFIXES)
                and event.data[HandlerData.HANDLER] == self.name
            ):
                self._apply_status_event(event)
        self.read_up_to = len(log)

    def _apply_request(self, revision: int, request: str) -> None:
        version = self.state.version
        if request in DEFINITIONS:
            version = 0 if version is None else version + 1
        elif request == "webhook.delete" and version is not None:
            version, self.is_deleted = None, True
        self.states.append(WebhookState(revision, version, self.state.is_enabled))

    def _apply_status_event(self, event: Event) -> None:
        self.status_events.append(event)
        if event.topic in ("hooks.hook.enabled", "hooks.hook.disabled"):
            is_enabled = event.topic == "hooks.hook.enabled"
            self.states.append(WebhookState(event.revision, self.state.version, is_enabled))

    def status_events_of(self, *topics: str) -> list[Event]:
        """Return the cluster's events of these topics about this webhook."""
        return [event for event in self.status_events if event.topic in topics]

    def states_between(self, first: int, last: float) -> list[WebhookState]:
        """Return every state that holds at some revision from `first` to `last`."""
        before = [state for state in self.states if state.revision <= first]
        return [before[-1], *(state for state in self.states if first < state.revision <= last)]

    def verdicts(self, event: Event) -> set[bool]:
        """Return whether the event matches, by every version that a node may have read it with.

        The payload's `known` is a revision that all nodes had reached when it was published.
        """
        states = self.states_between(json.loads(event.payload)["known"], math.inf)
        versions = {state.version for state in states if state.version is not None}
        return {self.versions[version].matches(event) for version in versions}

    def expected_events(self) -> dict[int, Event]:
        """Return the events that the webhook must send, by position."""
        return {
            position: event
            for position, event in self.events.items()
            if position >= self.skipped_below and self.verdicts(event) == {True}
        }

    def is_final(self, status: int) -> bool:
        """Return whether a status ends the attempts at an event."""
        listed = self.settings.get("final_statuses", [410])
        is_of_class = "4xx" in listed and 400 <= status < 500 and status not in (408, 425, 429)
        return status in listed or is_of_class


def signature(secret: str, webhook: str, headers: Mapping[str, str], body: bytes) -> str:
    """Sign a request as Standard Webhooks specifies."""
    signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
    if secret.startswith("whsec_"):
        return "v1," + b64encode(digest(b64decode(secret[6:]), signed, sha256)).decode()
    hashed = sha256(f"{webhook}.".encode() + signed).digest()
    return "v2a," + b64encode(_private_key(secret).sign(hashed)).decode()


def challenge_response(secret: str, webhook: str, challenge: str) -> str:
    """Compute the response to a verification challenge."""
    scheme, key = "v1", b64decode(secret.partition("_")[2])
    if secret.startswith("whsk_"):
        scheme, key = "v2a", public_key(secret) + f".{webhook}".encode()
    signed = digest(digest(key, b"wev-v1", sha256), challenge.encode(), sha256)
    return f"{scheme},{b64encode(signed).decode()}"


def public_key(secret: str) -> bytes:
    """Return the public half of a key pair."""
    return _private_key(secret).public_key().public_bytes_raw()


def _private_key(secret: str) -> Ed25519PrivateKey:
    return Ed25519PrivateKey.from_private_bytes(b64decode(secret[5:]))


def own_headers(settings: Mapping[str, Any]) -> dict[str, str | None]:
    """Return the headers that the settings require, with None for one that must be absent."""
    token, configured = settings.get("token", ""), settings.get("headers", {})
    has_placeholder = "body" in settings or any("{token}" in text for text in configured.values())
    authorization = f"Bearer {token}" if token and not has_placeholder else None
    if "basic_auth" in settings:
        authorization = f"Basic {b64encode(settings['basic_auth'].encode()).decode()}"
    filled = {name: text.replace("{token}", token) for name, text in configured.items()}
    return {"Authorization": authorization, "X-Version": None, **filled}


def is_body_of(
    events: Sequence[Event],
    settings: Mapping[str, Any],
    cluster_id: str,
    headers: Mapping[str, str],
    body: bytes,
) -> bool:
    """Return whether a request carries exactly these events, in the form of the settings."""
    form, is_batch = settings.get("form", "standard"), settings.get("batch_max", 1) > 1
    if form == "cloudevents-binary":
        (event,) = events
        named = (headers.get("ce-id"), headers.get("ce-type"))
        return body == event.payload and named == (f"{cluster_id}-{event.revision}", event.topic)
    content_type = "application/json"
    if form == "cloudevents":
        content_type = f"application/cloudevents{'-batch' if is_batch else ''}+json"
    found = json.loads(body)
    if headers["Content-Type"] != content_type or isinstance(found, list) != is_batch:
        return False
    documents = found if is_batch else [found]
    if form == "cloudevents":  # which has further attributes
        names = ("id", "type", "time", "data", "dataref")
        documents = [{name: each[name] for name in names if name in each} for each in documents]
    return documents == [_document(event, settings, cluster_id) for event in events]


def _document(event: Event, settings: Mapping[str, Any], cluster_id: str) -> dict[str, Any]:
    data, event_id = json.loads(event.payload), f"{cluster_id}-{event.revision}"
    if "body" in settings:
        what = f"{event.topic}: {data['note'][:9]}"
        return {"what": what, "sum": data["total"], "k": settings["token"]}
    at = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=event.wall_ms)
    time = at.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    url = f"{GATEWAY}/api/v1/events/{event.revision}" if "gateway_url" in settings else None
    if settings.get("form") == "cloudevents":
        content = {"dataref": url} if url else {"data": data}
        return {"id": event_id, "type": event.topic, "time": time, **content}
    own_id = {"id": event_id} if settings.get("batch_max", 1) > 1 else {}
    data = {"id": event_id, "url": url} if url else data
    return {**own_id, "type": event.topic, "timestamp": time, "data": data}
