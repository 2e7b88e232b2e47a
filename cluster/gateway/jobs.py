"""Routes that list jobs, with the filters of `cluster job list`, and wait for them."""

from __future__ import annotations

from starlette.responses import Response

from cluster.gateway.call import Call, json_response
from tremula.requests.types.jobs import JobFilter


async def page(call: Call) -> Response:
    """`GET /queues/QUEUE/jobs?state=dead`: return the jobs that match all filters."""
    filters = {name: call.query[name] for name in JobFilter.__annotations__ if name in call.query}
    arguments = [call.path["queue"], filters, call.count("after"), call.count("limit"), call.level]
    return json_response(await call.send_request("job.list", *arguments))


async def outcome(call: Call) -> Response:
    """`GET /queues/QUEUE/jobs/ID/outcome?wait=30`."""
    found = await call.poll("job.wait", call.path["queue"], call.number("id"))
    return json_response({"outcome": found})
