"""Routes for workflow runs. The routes of jobs wait for, cancel and retry them."""

from starlette.responses import Response

from cluster.gateway.protocol.bodies import JSON, dumps_field
from cluster.gateway.requests.route_call import RouteCall, json_response
from cluster.gateway.routes import definitions
from tremula.events.event import Event
from tremula.jobs.retention import with_window


async def start(call: RouteCall) -> Response:
    """`POST /queues/QUEUE/runs`: `{"name": "fulfil", "id": "42", "input": {...}}`."""
    fields = call.fields
    payload = await call.decode(dumps_field, fields.pop("input", None))
    fields |= {"payload": payload.decode(), "content_type": JSON}
    if (run_id := fields.pop("id", None)) is not None:
        fields["unique_key"] = f"{fields['name']}/{run_id}"
        fields |= with_window(fields)
    return await definitions.submit(call)


async def signal(call: RouteCall) -> Response:
    """`POST /queues/QUEUE/runs/RUN/signals`: `{"name": "approve", "value": true}`."""
    value = await call.decode(dumps_field, call.fields.get("value"))
    arguments = call.path["queue"], call.fields["name"], value, JSON, None, _run(call)
    return json_response({"id": await call.send_request("workflow.signal", *arguments)})


async def timeline(call: RouteCall) -> Response:
    """`GET /queues/QUEUE/runs/RUN`: return a page of the journal."""
    run = await call.send_request("workflow.show", call.path["queue"], _run(call), *_page(call))
    received = [entry for entry in run["entries"] if entry["event"]]
    for entry in received:
        entry["event"] = Event(*entry["event"][: len(Event._fields)])
    return await call.respond_with_events(run, [entry["event"] for entry in received])


async def children(call: RouteCall) -> Response:
    """`GET /queues/QUEUE/runs/RUN/children/NUMBER`: return a page of an entry's children."""
    entry = call.path["queue"], _run(call), call.number("number")
    return json_response(await call.send_request("workflow.children", *entry, *_page(call)))


def _run(call: RouteCall) -> int | str:
    return call.number("run") if call.path["run"].isdigit() else call.path["run"]


def _page(call: RouteCall) -> tuple[object, ...]:
    return call.count("after"), call.count("limit"), call.level
