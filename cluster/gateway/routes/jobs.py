"""Routes that list jobs, with the filters of `cluster job list`, and wait for them."""

from __future__ import annotations

from starlette.responses import Response

from cluster.core.api.validation import fields_of
from cluster.gateway.requests.arguments import parse_text, scalar_type
from cluster.gateway.requests.route_call import RouteCall, json_response
from tremula.requests.types.jobs import JobFilter


async def page(call: RouteCall) -> Response:
    """`GET /jobs` and `GET /queues/QUEUE/jobs`: return the jobs that match all filters."""
    arguments = [*_selection(call), call.count("after"), call.count("limit"), call.level]
    return json_response(await call.send_request("job.list", *arguments))


async def ids(call: RouteCall) -> Response:
    """`GET /queues/QUEUE/job-ids?state=dead`."""
    arguments = [*_selection(call), call.count("after"), call.level]
    return json_response(await call.send_request("job.find", *arguments))


async def counts(call: RouteCall) -> Response:
    """`GET /jobs/counts?text=ann`."""
    return json_response(await call.send_request("job.count", *_selection(call), call.level))


async def outcome(call: RouteCall) -> Response:
    """`GET /queues/QUEUE/jobs/ID/outcome?wait=30`."""
    found = await call.poll("job.wait", call.path["queue"], call.number("id"))
    return json_response({"outcome": found})


def _selection(call: RouteCall) -> tuple[str | None, dict[str, object]]:
    """Return the queue, if there is one, and the filters."""
    filters = {
        field.name: parse_text(field.name, scalar_type(field), call.query[field.name])
        for field in fields_of(JobFilter)
        if field.name in call.query
    }
    return call.path.get("queue", call.query.get("queue")), filters
