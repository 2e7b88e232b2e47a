"""Types of the requests for erasure."""

from typing import Annotated, Literal, TypedDict

from tremula.requests.types.base import Count, Doc, Time

ErasureId = Annotated[Count, Doc("The id of an erasure: the revision of its audit event.")]


class ErasureOnNode(TypedDict):
    """The progress of an erasure on one member."""

    node: str
    state: Annotated[
        Literal["pending", "unreachable", "blocked", "done"],
        Doc("`unreachable` and `blocked` need an operator."),
    ]
    detail: Annotated[str, Doc("Why it is not done.")]


class Erasure(TypedDict):
    """An erasure."""

    id: ErasureId
    kind: Literal["key", "event", "delayed"]
    target: Annotated[str | int, Doc("The key, the revision or the id of the delayed event.")]
    actor: str | None
    wall_ms: Time
    state: Annotated[
        Literal["scanning", "purging", "done"],
        Doc("From `purging` on, reads do not return the values. With `done`, no file has them."),
    ]
    scanned_revision: Annotated[int, Doc("How far the scan has read the log.")]
    events: Annotated[int, Doc("The number of events that were erased in the log.")]
    copies: Annotated[int, Doc("The number of other records that were erased.")]
    current_value_kept: Annotated[
        bool, Doc("Whether the key had a current value, or the event wrote it. That value stays.")
    ]
    nodes: list[ErasureOnNode]
