"""Routes that list jobs, with the filters of `cluster job list`, change them and wait for them."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from starlette.responses import Response

from cluster.core.api.validation import fields_of
from cluster.gateway.requests.arguments import arguments_of, parse_text, scalar_type
from cluster.gateway.requests.route_call import RouteCall, json_response
from tremula.client.api.jobs.following import create_ticket
from tremula.errors import Overloaded, Timeout
from tremula.jobs.previews import TIMEOUT_MS, explain_cancel, explain_retry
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


async def ticket(call: RouteCall) -> Response:
    """`POST /queues/QUEUE/jobs/ID/ticket`: `{"lifetime_ms": 60000}`."""
    queue, lifetime_ms = call.path["queue"], call.fields.get("lifetime_ms")
    created = await create_ticket(
        lambda name, args: call.send_request(name, *args), queue, call.number("id"), lifetime_ms
    )
    return json_response(created)


async def cancel(call: RouteCall) -> Response:
    """`POST /queues/QUEUE/cancel`: `{"ids": [5, 8]}`."""
    explain = partial(explain_cancel, children=bool(call.fields.get("children")))
    return await _change(call, "job.cancel", "cancelled", explain)


async def retry(call: RouteCall) -> Response:
    """`POST /queues/QUEUE/retry`: `{"ids": [5, 8]}`."""
    explain = partial(explain_retry, force=bool(call.fields.get("force")))
    return await _change(call, "job.retry", "retried", explain)


async def _change(
    call: RouteCall, name: str, counted: str, explain: Callable[[Any], dict[str, Any]]
) -> Response:
    """Change jobs, and return their number with the fields that say what is left."""
    arguments = await call.decode(arguments_of, name, call.fields, call.path)
    fields = {}
    # A busy node must not prevent the change.
    with suppress(Overloaded, Timeout):
        preview = await call.client.request("job.preview", arguments[:2], timeout=f"{TIMEOUT_MS}ms")
        fields = explain(preview)
    count = await call.send_request(name, *arguments)
    return json_response({counted: count, **await call.keep_for_retries(fields)})


def _selection(call: RouteCall) -> tuple[str | None, dict[str, object]]:
    """Return the queue, if there is one, and the filters."""
    filters = {
        field.name: parse_text(field.name, scalar_type(field), call.query[field.name])
        for field in fields_of(JobFilter)
        if field.name in call.query
    }
    return call.path.get("queue", call.query.get("queue")), filters
