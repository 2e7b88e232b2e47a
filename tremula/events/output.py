"""The events of a job's live output (`hooks.job.output`): their types and their layout.

The type of a job's last event is its final state: "completed", "dead" or "cancelled".
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from tremula.events.schema import EventType, Field
from tremula.events.topics import OUTPUT_TOPIC

WRITE: Final = "write"
DROP: Final = "drop"
STATUS: Final = "status"
COUNTED: Final = (WRITE, DROP)  # by the offset
ENDS: Final = ("completed", "dead", "cancelled")
ANY_EVENT: Final = ">"  # as `origin_topic` if that is unknown. It requires the grants for all data.

OUTPUT_EVENT: Final = EventType(
    OUTPUT_TOPIC,
    "The live output, the status or the end of a job that writes output or has a follower. No "
    "wildcard matches this topic.",
    {
        "queue": Field("string", "The queue."),
        "id": Field("integer", "The job id, which is also the event's key."),
        "offset": Field("integer", "How many writes and drops the job has had before this event."),
        "type": Field("string", "What has happened.", (WRITE, DROP, STATUS, *ENDS)),
        "epoch": Field("integer|null", "The start whose output is written or dropped."),
        "step": Field("string|null", "The step of that start, unless it is the job's own."),
        "data": Field(
            "string|null", "JSON: the status, or an array of written text (strings) and values."
        ),
        "origin_topic": Field("string|null", "The topic of the event that the job came from."),
        "origin_key": Field("string|null", "The key of that event."),
        "origin_revision": Field("integer|null", "The revision of that event."),
        "ancestors": Field("array", "The ids of the nearest runs above a child.", items="integer"),
    },
)


class OutputData(NamedTuple):
    """The data of one event."""

    queue: str
    id: int
    offset: int
    type: str
    epoch: int | None
    step: str | None
    data: str | None
    origin_topic: str | None
    origin_key: str | None
    origin_revision: int | None
    ancestors: Sequence[int]

    @classmethod
    def of(cls, data: tuple[object, ...]) -> OutputData:
        """Ignore the fields of newer releases."""
        return cls._make(data[: len(cls._fields)])
