"""Types that several features use, and the markers for their annotations.

A TypedDict is a map on the wire, and a NamedTuple is an array.
"""

from collections.abc import Callable, Mapping
from enum import Enum
from typing import Annotated, Any, Final, Literal, NamedTuple, TypedDict

from pydantic import AfterValidator, Field, with_config

from tremula.events.topics import validate_pattern
from tremula.values.doc import Doc as Doc


class Check(Enum):
    """How much of a value is validated on arrival, if not the default (see `validation.py`)."""

    NOTHING = "nothing"
    FIELDS = "fields"


closed: Final = with_config(extra="forbid")
"""Decorates a map in which unknown keys are refused."""


def with_fields[Map: type](fields: Mapping[str, Any]) -> Callable[[Map], Map]:
    """Decorate a map whose fields are all optional, to add computed fields to them."""

    def extend(declared: Map) -> Map:
        build: Any = TypedDict
        extended: Map = build(
            declared.__name__, {**declared.__annotations__, **fields}, total=False
        )
        extended.__doc__ = declared.__doc__
        extended.__module__ = declared.__module__
        return extended

    return extend


def _check_pattern(pattern: str) -> str:
    if problem := validate_pattern(pattern, None):  # the caller names the argument
        raise ValueError(problem)
    return pattern


Count = Annotated[int, Field(ge=0, le=2**63 - 1)]
Time = Annotated[int, Doc("Milliseconds since 1970.")]
Duration = Annotated[str, Doc("A duration such as `500ms`, `30s` or `2h`.")]
Limit = Annotated[Count, Doc("The maximum number of results.")]
AfterName = Annotated[str, Doc("Return only names that sort after this one.")]
Search = Annotated[str, Doc("Return only names that contain this text. ASCII case is ignored.")]
AfterId = Annotated[Count, Doc("Return only ids greater than this one.")]
LeaseId = Annotated[Count, Doc("The id of a lease: a positive 63-bit integer.")]
Pattern = Annotated[
    str,
    AfterValidator(_check_pattern),
    Doc("A topic pattern: `*` matches one segment, and a final `>` one or more."),
]
Headers = dict[str, str]
TraceId = Annotated[str | Count, Doc("A string, or the revision of an event.")]
Level = Annotated[
    Literal["linearizable", "local"],
    Doc("`local` reads the node's own state, which may be stale. Default: `linearizable`."),
]
Start = Annotated[
    Literal["earliest", "latest"] | Count | tuple[Literal["time", "earliest"], Count],
    Check.NOTHING,
    Doc('`"earliest"`, `"latest"`, the first revision to read, or `["time", MILLISECONDS]`.'),
]
Operation = Annotated[list[Any], Doc("The name of a request, followed by its arguments.")]

Revision = Annotated[int, Doc("The revision of the event.")]
Done = Annotated[bool, Doc("Always true.")]
Changed = Annotated[bool, Doc("Whether anything changed.")]
IsNew = Annotated[bool, Doc("Whether it was created, as opposed to changed.")]
More = Annotated[bool, Doc("Whether another page may follow.")]


class Effect(NamedTuple):
    """An operation that is applied atomically with a completion, or when a schedule fires."""

    request: Annotated[str, Doc("The name of a request that may be an effect.")]
    arguments: list[Any]


Effects = Annotated[list[Effect], Check.NOTHING]


class EventRecord(NamedTuple):
    """An event of the log. Later versions may append items."""

    revision: int
    topic: str
    key: str | None
    data: Annotated[
        list[Any], Doc("Depends on the topic. Published events start with the payload.")
    ]
    actor: str | None
    correlation_id: TraceId | None
    causation_id: TraceId | None
    hops: Annotated[int, Doc("The length of the chain of events that caused this one.")]
    traceparent: str | None
    wall_ms: Annotated[int, Doc("The cluster's clock when the event was applied.")]
    log_index: int
    position: Annotated[int, Doc("The position among the events of its log entry.")]
    size_bytes: int
