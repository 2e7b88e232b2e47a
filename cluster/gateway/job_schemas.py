"""The bodies of the requests that define a queue, submit a job or start a run."""

from typing import Annotated, Any, Required

from pydantic import Field
from typing_extensions import TypedDict

from cluster.gateway.schemas import Encoding, Payload
from tremula.requests.types import jobs
from tremula.requests.types.base import (
    Doc,
    Duration,
    Headers,
)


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


class _JobOptions(jobs.UntaggedJobOptions, total=False):
    delay: Duration
    at: Annotated[str, Doc("When the job may start, in ISO 8601.")]
    unique: Annotated[str | bool, Doc("Deduplicate identical jobs, for a duration or while open.")]
    tags: list[str] | str
    timeout: Duration
    backoff: list[Duration] | Duration
    max_age: Duration
    deadline: Duration
    expires: Duration
    backoff_max: Duration
    rate: Annotated[str, Doc("A rate limit for each `rate_key`, such as `10/1m`.")]
    debounce: Duration
    debounce_max: Duration


class JobSubmission(JobContent, _JobOptions):
    pass


class RunStart(_JobOptions, total=False):
    name: Required[str]
    input: Any
    id: Annotated[str, Field(min_length=1), Doc("Start only one run with this id.")]
