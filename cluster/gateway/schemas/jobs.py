"""The bodies of the requests that define a queue, submit or change jobs, or start a run.

The fields for job options are generated from `tremula/jobs/declaration.py`. `_JSON_TYPES` maps an
option's Python type to the type that it has in JSON.
"""

from collections.abc import Iterable
from typing import Annotated, Any, Final, Required, TypedDict

from pydantic import Field

from cluster.core.machine.access.secrets import TICKET_MS_MAX
from cluster.gateway.schemas import Encoding, Payload
from tremula.jobs.declaration import DECLARED, OLDEST_FIRST, type_of
from tremula.requests.types import jobs
from tremula.requests.types.access import TicketLifetime
from tremula.requests.types.base import Count, Doc, Duration, Headers, Time, closed, with_fields
from tremula.requests.types.output import OutputPosition
from tremula.values import units

_JSON_TYPES: Final[dict[object, Any]] = {
    units.Duration | None: Duration,
    units.Duration | Iterable[units.Duration] | None: list[Duration] | Duration,
    units.Duration | bool | None: str | bool,
    Iterable[str]: list[str] | str,
}


def _json_type(name: str) -> Any:
    """Return the type of a job option as users write it. A duration describes its own syntax."""
    hint = _JSON_TYPES.get(type_of(name), str)
    return hint if hint is Duration else Annotated[hint, Doc(DECLARED[name].description)]


class QueueDefinition(jobs.QueueLimits, total=False):
    lease: Duration
    backoff: list[Duration] | Duration
    rate: Annotated[str, Doc("A rate limit such as `100/1m`.")]
    keep: Duration
    backoff_max: Duration


class JobContent(TypedDict, total=False):
    name: Required[str]
    payload: Payload
    payload_encoding: Encoding
    content_type: str
    headers: Headers


_CONVERTED: Final = [
    name for name in OLDEST_FIRST if name not in jobs.UntaggedJobOptions.__annotations__
]


@closed
@with_fields({name: _json_type(name) for name in _CONVERTED})
class _JobOptions(jobs.UntaggedJobOptions, total=False):
    pass


class JobSubmission(JobContent, _JobOptions):
    pass


class RunStart(_JobOptions, total=False):
    name: Required[str]
    input: Any
    id: Annotated[str, Field(min_length=1), Doc("Start only one run with this id.")]


class JobCancellation(TypedDict, total=False):
    ids: Required[list[Count]]
    grace_ms: Count | None
    children: Annotated[bool | None, Doc("Also cancel the children and calls of dead runs.")]


class JobsCancelled(TypedDict, total=False):
    cancelled: Required[int]
    unchanged: jobs.IdsByState
    continuing: jobs.Orphans
    cancelled_children: jobs.Orphans


class JobRetry(TypedDict, total=False):
    ids: Required[list[Count]]
    force: bool | None


class JobsRetried(TypedDict, total=False):
    retried: Required[int]
    unchanged: jobs.IdsByState
    needs_force: jobs.NeedsForce
    paused_queues: list[str]


class JobTicketRequest(TypedDict, total=False):
    # Checked here, because the route writes before it creates the ticket.
    lifetime_ms: Annotated[TicketLifetime, Field(ge=1, le=TICKET_MS_MAX)] | None


class JobTicket(OutputPosition):
    ticket: Annotated[str, Doc("The secret, for `?ticket=` of `GET /events/stream`.")]
    expires_ms: Time
    id: Annotated[int, Doc("The job id, which is the `key` of the stream.")]
