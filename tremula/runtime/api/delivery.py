"""A delivery: an event together with the topic under which handlers see it.

The two topics differ in two cases. A manual trigger is logged under `TRIGGER_TOPIC` and carries the
topic that it imitates, so that the log never claims a write that did not happen. Handlers get it
under the imitated topic with a `triggered` flag; for a user topic it is otherwise identical to a
published event.

A replay or redrive is also logged as its own event, which names the group
(`tremula.events.addressing`). The handler gets the original event with a `replayed` flag.

Such an event for one consumer group is called addressed. `Delivery.fact` tells the cases apart:

    None                    an ordinary event, or a timer
    the event's revision    a call (`client.call`), or a change or a reset for a hook on keys
    another revision        a replay or a redrive, which was requested at that revision
"""

import json
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from tremula.events import publisher
from tremula.events.addressing import TIMER_FIRED, resolve
from tremula.events.catalogue import TRIGGERED, TRIGGERED_TOPIC_HEADER
from tremula.events.event import Event, PublishedData
from tremula.events.key_changes import KEY_CHANGED, RESET, KeyChange
from tremula.events.topics import is_reserved
from tremula.values import exact_json, zoned_json

TRIGGER_TOPIC: Final = TRIGGERED
TRIGGER_HEADER: Final = TRIGGERED_TOPIC_HEADER
JSON_TYPE: Final = "application/json"
_JSON_VALUES_MAX: Final = 30_000  # in an encoded payload; parsing takes 1 µs for each

Exchange = tuple[dict[str, Any], bytes | None]
"""A webhook's request and response as plain values, and the start of the response body."""


class Delivery(NamedTuple):
    """An event on its way to a handler."""

    event: Event
    topic: str  # what patterns are matched against
    triggered: bool
    fact: int | None = None  # the revision of the event that is addressed to the group, if any
    redrives: int = 0  # how often it was redriven from the dead letters
    is_job: bool = False  # a job, presented as an event

    @property
    def revision(self) -> int:
        """The log position that the group's progress refers to. Hot path."""
        return self.event.revision if self.fact is None else self.fact

    @property
    def replayed(self) -> bool:
        """Whether the event is being delivered again, by a replay or a redrive."""
        return self.fact is not None and self.fact != self.event.revision

    @property
    def is_change(self) -> bool:
        """Whether this is the change of a key, on its way to the hook on keys that it is for."""
        return self.fact == self.event.revision and self.topic == KEY_CHANGED

    @property
    def is_call(self) -> bool:
        """Whether a caller waits for the result."""
        return self.fact == self.event.revision and self.topic not in (KEY_CHANGED, RESET)

    @property
    def is_proposed(self) -> bool:
        """Whether this is a write that a veto rule checks, which has no revision yet."""
        return not self.event.revision

    @property
    def is_reset(self) -> bool:
        """Whether this runs the `on_reset` of a hook on keys."""
        return self.fact == self.event.revision and self.topic == RESET

    def logs_failure(self, attempt: int) -> bool:
        """Return whether to log the failure of this attempt.

        A hook on keys retries without end, so only its first failure is logged. `hooks.info` has
        the later errors.
        """
        return attempt == 1 or not self.is_change

    @property
    def failures(self) -> int:
        """How often in a row a hook on keys has failed for this key before."""
        return KeyChange.of(self.event.data).failures if self.is_change else 0

    @property
    def order_key(self) -> str:
        """The key that orders deliveries.

        It is the logged event's, since that picks the partition.
        """
        if self.event.key is not None:
            return self.event.key
        return TRIGGER_TOPIC if self.triggered else self.event.topic

    @property
    def is_made_up(self) -> bool:
        """Whether this imitates a system event, so that the operator supplied the whole payload."""
        return self.triggered and is_reserved(self.topic)

    def payload(self) -> Any:
        """Return the payload for handlers. For a job, that is the submitted value or bytes."""
        if self.is_job:
            is_json = self.event.content_type == JSON_TYPE
            return zoned_json.loads(self.event.payload) if is_json else self.event.payload
        return (
            self._synthetic_payload(json.loads)
            if self.is_made_up
            else publisher.payload(self.event)
        )

    def content(self) -> Any:
        """Return the user's own data; see `HookContext.content`."""
        if self.event.is_erased:
            return None
        if self.is_job:
            return publisher.job_content(self.event.payload, self.event.content_type)
        if not self.is_made_up:
            return publisher.content(self.event)
        fields = self._synthetic_payload(json.loads)
        if not self.topic.startswith("hooks.kv."):
            return fields
        value = fields.get("value")
        return publisher.decode_content(value.encode(), None) if isinstance(value, str) else value

    def text(self) -> str | None:
        """Return only the value or payload field of `payload()`. Hot path.

        Return None if it is not text, or cannot be found without building the whole payload.
        """
        if self.is_job or self.is_made_up:
            return None
        return publisher.text(self.event)

    def cloud_event(self, cluster_id: str) -> dict[str, Any]:
        """Return the CloudEvent that shell handlers read, as plain Python values."""
        return dict(json.loads(exact_json.dumps(self.exact_cloud_event(cluster_id))))

    def exact_cloud_event(self, cluster_id: str) -> dict[str, Any]:
        """Return the CloudEvent for `exact_json.dumps`, with numbers in their original notation."""
        document = publisher.cloud_event(self.event, cluster_id)
        if self.is_made_up:
            document |= {"type": self.topic, "data": self._synthetic_payload(exact_json.loads)}
            document.pop("dataschema", None)  # an operator's payload follows none of our schemas
        if self.triggered:
            document["triggered"] = True
        if self.replayed:
            document["replayed"] = True
        if self.redrives:
            document["redrives"] = self.redrives
        return document

    def _synthetic_payload(self, loads: Callable[[str], Any]) -> dict[str, Any]:
        if self.event.is_erased:
            return {"erased": True}
        loaded = loads(self.event.data[PublishedData.PAYLOAD].decode())
        return loaded if isinstance(loaded, dict) else {"payload": loaded}

    def to_wire(self) -> list[object]:
        return [tuple(self.event), *self[1:]]

    @classmethod
    def from_wire(cls, wire: Sequence[Any]) -> Delivery:
        return cls(Event(*wire[0]), *wire[1:])


def payload_bytes(topic: str, payload: object) -> bytes:
    """Encode a payload for the log. Raises ValueError or TypeError.

    A user topic takes any bytes or text. Anything else must be JSON data, or encoded JSON.
    """
    if not is_reserved(topic):
        if isinstance(payload, bytes):
            return payload
        if payload is None or isinstance(payload, str):
            return (payload or "").encode(errors="surrogateescape")
    try:
        if isinstance(payload, bytes):
            text = payload.decode()
            if exact_json.count_values(text) > _JSON_VALUES_MAX:
                raise ValueError(f"it has too many values: the limit is {_JSON_VALUES_MAX:,}")
            payload = exact_json.loads(text)
        return exact_json.dumps({} if payload is None else payload, allow_nan=False).encode()
    except RecursionError as error:
        raise ValueError("it is nested too deep") from error


def to_delivery(event: Event) -> Delivery:
    """Return the delivery for `event`."""
    if event.topic != TRIGGER_TOPIC:
        return Delivery(event, event.topic, False)
    topic = event.data[PublishedData.HEADERS][TRIGGER_HEADER]
    if not is_reserved(topic):
        without_headers = (*event.data[: PublishedData.HEADERS], None)
        event = event._replace(topic=topic, data=without_headers)
    return Delivery(event, topic, True)


def to_redelivery(notice: Event, read: Callable[[int], Event | None]) -> Delivery | None:
    """Return the delivery for an addressed event, or None if retention deleted the original.

    `read` loads an event by its revision.
    """
    found = resolve(notice, read)
    if found is None:
        return None
    again = to_delivery(found.event)
    if notice.topic == TIMER_FIRED:  # for its function, it is an ordinary event
        return again
    return Delivery(again.event, again.topic, again.triggered, notice.revision, found.redrives)
