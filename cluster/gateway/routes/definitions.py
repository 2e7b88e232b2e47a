"""Routes that submit jobs, define queues and groups, and redrive, as the Python client does."""

from typing import Any, Final

from starlette.responses import Response

from cluster.gateway.protocol.bodies import JSON, bytes_of
from cluster.gateway.requests.route_call import RouteCall, json_response
from cluster.gateway.schemas.jobs import JobContent
from tremula.errors import Malformed, TremulaError
from tremula.jobs import options as job_options

_CONTENT: Final = JobContent.__annotations__.keys()


async def submit(call: RouteCall) -> Response:
    """`POST /queues/QUEUE/jobs`: `{"name": "send", "payload": {...}, "delay": "10m"}`."""
    arguments = await call.decode(_job_arguments, call.fields)
    job_id, is_new = await call.send_request("job.submit", call.path["queue"], *arguments)
    return json_response({"id": job_id, "is_new": is_new}, status=201 if is_new else 200)


def _job_arguments(fields: dict[str, Any]) -> list[Any]:
    name, is_text = fields["name"], isinstance(fields.get("payload"), str | None)
    payload = b"" if fields.get("payload") is None else bytes_of(fields, "payload")
    given = {option: value for option, value in fields.items() if option not in _CONTENT}
    try:
        options = job_options.parse_job_fields(given, name, payload)
    except ValueError as error:
        raise Malformed(str(error)) from None
    content_type = fields.get("content_type") or (None if is_text else JSON)
    return [name, payload, content_type, fields.get("headers"), options]


async def define_queue(call: RouteCall) -> Response:
    """`PUT /queues/QUEUE`: change only the given options, such as `{"rate": "100/1m"}`."""
    try:
        options = await call.decode(job_options.parse_queue_fields, call.fields)
    except ValueError as error:
        raise Malformed(str(error)) from None
    await call.send_request("queue.define", call.path["queue"], options)
    try:
        queue = await call.send_request("queue.show", call.path["queue"], call.level)
    except TremulaError:  # the change is committed, so the response must not be a refusal
        queue = {"queue": call.path["queue"]}
    return json_response(await call.keep_for_retries(queue))


async def define_group(call: RouteCall) -> Response:
    """`PUT /groups/GROUP`: `{"pattern": "orders.>", "mode": "competing"}`."""
    fields = {name: value for name, value in call.fields.items() if value is not None}
    floor = await call.client.group(call.path["group"]).create(**fields)
    return json_response({"floor": floor})


async def redrive(call: RouteCall) -> Response:
    """`POST /groups/GROUP/redrive`: `{"revisions": [5, 8]}`."""
    group = call.client.group(call.path["group"])
    done = await group.redrive(call.fields["revisions"], force=bool(call.fields.get("force")))
    results = [{"revision": revision, "redriven_as": new} for revision, new in done]
    superseded = await call.keep_for_retries(done.superseded)
    results += [{"revision": each, "redriven_as": None, "superseded": True} for each in superseded]
    return json_response(results)
