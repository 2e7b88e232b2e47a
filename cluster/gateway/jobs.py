"""Finding jobs over HTTP: by what they are, as `cluster job list` does."""

from __future__ import annotations

from starlette.responses import Response

from cluster.gateway.call import Call, answer
from cluster.requests.types.jobs import JobFilter


async def page(call: Call) -> Response:
    """`GET /queues/QUEUE/jobs?state=dead`: all that is named has to fit."""
    filters = {name: call.query[name] for name in JobFilter.__annotations__ if name in call.query}
    arguments = [call.path["queue"], filters, call.count("after"), call.count("limit"), call.level]
    return answer(await call.ask("job.list", *arguments))
