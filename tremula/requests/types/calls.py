"""Types of the requests for calls and timers."""

from typing import Annotated, Literal, NamedTuple

from typing_extensions import TypedDict

from tremula.requests.types.base import Doc, More, Time

CallStatus = Literal["returned", "declined", "invalid_payload", "call_failed", "call_expired"]


class CallOutcome(NamedTuple):
    """A call, which has only its id while it waits."""

    id: int
    status: CallStatus | None = None
    payload: Annotated[bytes | None, Doc("The result, `[reason, details]`, or an error.")] = None
    content_type: str | None = None


class Timer(TypedDict):
    """A timer of a hook."""

    id: Annotated[int, Doc("The id of its delayed event.")]
    key: str | None
    name: str
    topic: str
    due_ms: Time
    revision: Annotated[int | None, Doc("Its event, if it has fired and is not handled yet.")]


class TimerPage(NamedTuple):
    """A page of timers."""

    timers: list[Timer]
    more: More
