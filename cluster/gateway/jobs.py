"""The route that lists jobs, with the filters of `cluster job list`."""

from __future__ import annotations

from starlette.responses import Response

from cluster.gateway.call import Call, json_response
from tremula.requests.types.jobs import JobFilter


async def page(call: Call) -> Response:
    """`GET /queues/QUEUE/jobs?state=dead`: return the jobs that match all filters."""
    filters = {name: call.query[name] for name in JobFilter.__annotations__ if name in call.query}
    arguments = [call.path["queue"], filters, call.count("after"), call.count("limit"), call.level]
    return json_response(await call.send_request("job.list", *arguments))
