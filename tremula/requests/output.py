"""Requests for the live output of jobs and steps. Readers subscribe to `hooks.job.output`.

Each empty function declares one request's arguments and result. row.py explains the keywords.
"""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING

from tremula.requests.row import GROWS, MUTATION, Request

if TYPE_CHECKING:
    from tremula.requests.types import output as t
    from tremula.requests.types.base import Count


@Request(
    "job.output",
    MUTATION,
    "cluster.features.output.operations:write",
    "jobs.work queue",
    GROWS,
    since=16,
    is_urgent=True,
)
def job_output(
    queue: str, id: Count, token: Count, step: t.Step, start: t.Start, batch: t.Batch, data: t.Items
) -> bool:
    """Append a batch to the output of a leased job or of one of its steps. The first batch of a
    start drops the output of the previous one. Return false if the batch was applied before."""


@Request(
    "job.follow",
    MUTATION,
    "cluster.features.output.operations:follow",
    "jobs.read queue",
    GROWS,
    since=16,
    also="followed job",
)
def job_follow(queue: str, id: Count) -> t.OutputPosition:
    """Have a job report its status and its end as `hooks.job.output` events, also if it writes no
    output or retention has removed them. Return where to read them."""
