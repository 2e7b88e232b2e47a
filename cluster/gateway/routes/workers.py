"""Routes that fetch and settle events of a group or jobs of a queue, for workers in any language.

    POST /groups/billing/fetch   {"member": "w1", "limit": 10, "wait": 30}
    POST /groups/billing/settle  {"member": "w1", "answers": [{"receipt": "7.3", "verdict": "ack"}]}

A member joins with its first fetch. Events that it does not settle within the lease are
redelivered.

A *receipt* is `REVISION.TOKEN`: the event, and the fencing token of the fetch that leased it.
"""

from typing import Any, Final

from starlette.responses import Response

from cluster.gateway.protocol.bodies import bytes_of, dumps_field, event_of, parsed_bytes
from cluster.gateway.requests.arguments import effects_of, number
from cluster.gateway.requests.route_call import RouteCall, json_response
from tremula.client.api.results import Event, event_from_wire
from tremula.errors import Malformed, Rejected, TremulaError
from tremula.events.topics import validate_name
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.protocol import LOCAL
from tremula.requests.types.groups import Lease

SESSION_MS: Final = 600_000
"""Longer than a worker is silent. Its events are released earlier, when their leases expire."""
FETCH_BYTES_MAX: Final = 1024 * 1024
RESPONSE_MARGIN_MS: Final = 5_000
LOST_MS: Final = 1_000  # the timeout for reading the count of lost events


async def fetch(call: RouteCall) -> Response:
    """Lease the events that are due, waiting for some if there are none."""
    fields = call.fields
    group, member = _group(call), fields["member"]
    if problem := validate_name(member, "member"):  # before a queue is created for it
        raise Malformed(problem)
    limit, wait_s = fields.get("limit") or 1, fields.get("wait") or 0
    # The first fetch of a member fails. The gateway then joins the group for it, creates a missing
    # queue, and fetches again.
    arguments = [group, member, limit, FETCH_BYTES_MAX, wait_s * 1_000, True]
    timeout_ms = wait_s * 1_000 + RESPONSE_MARGIN_MS
    try:
        lease = await call.caller.fetch_sessions.fetch(arguments, timeout_ms)
    except Rejected as error:
        if fields.get("join") is False:  # A waiting fetch must not revive a member that has left.
            raise
        if error.code == "unknown_group" and group.startswith(QUEUE_PREFIX):
            await call.send_request("queue.define", group.removeprefix(QUEUE_PREFIX))
        elif error.code != "unknown_member":
            raise
        await call.send_request("group.join", group, member, SESSION_MS)
        lease = await call.caller.fetch_sessions.fetch(arguments, timeout_ms)
    # Each item is `[attempt, event]`, followed by the original event if this one redelivers it.
    items: list[Any] = lease.events
    events = [_event(*item[1:]) for item in items]
    size = parsed_bytes(filter(None, events))
    lost = await _lost_events(call, group)
    return await call.convert(size, _fetch_response, lease, items, events, lost)


async def settle(call: RouteCall) -> Response:
    """Acknowledge fetched events."""
    settlements, effects = await call.decode(_settlements, call.fields["answers"])
    refused = await call.send_request(
        "group.settle", _group(call), call.fields["member"], settlements, effects
    )
    names = ("revision", "code", "detail")
    return json_response({"refused": [dict(zip(names, each, strict=True)) for each in refused]})


async def report_progress(call: RouteCall) -> Response:
    """Record the progress of a fetched job."""
    fields = call.fields
    note = [*_receipt(fields["receipt"]), fields.get("percent"), fields.get("text") or ""]
    is_active = await call.send_request("job.note", call.path["queue"], fields["member"], *note)
    return json_response({"is_active": is_active})


async def _lost_events(call: RouteCall, group: str) -> int:
    if group.startswith(QUEUE_PREFIX):
        return 0
    try:
        return int(await call.client.request("group.lost", [group, LOCAL], timeout=f"{LOST_MS}ms"))
    except TremulaError:  # The events are leased already, and the next fetch asks again.
        return 0


def _settlements(given: list[dict[str, Any]]) -> tuple[list[Any], list[Any]]:
    settlements, effects = [], []
    for each in given:
        revision, token = _receipt(each["receipt"])
        settlements.append([revision, token, each.get("verdict", "ack"), _argument(each)])
        if each.get("effects"):
            effects.append([revision, effects_of(each["effects"])])
    return settlements, effects


def _group(call: RouteCall) -> str:
    queue = call.path.get("queue")
    return call.path["group"] if queue is None else QUEUE_PREFIX + queue


def _event(fields: Any, *original: Any) -> Event | None:
    """Return a fetched event, or None if only its revision is left."""
    if isinstance(fields, int):
        return None
    return event_from_wire(original[0] if original else fields)


def _fetch_response(
    lease: Lease, items: list[Any], events: list[Event | None], lost: int
) -> Response:
    found = [
        {"receipt": f"{fields}.{lease.token}", "attempt": attempt, "gone": True}
        if event is None
        else {"receipt": f"{fields[0]}.{lease.token}", "attempt": attempt, **event_of(event)}
        for (attempt, fields, *_), event in zip(items, events, strict=True)
    ]
    times = {"waited_ms": lease.waited_ms, "lease_ms": lease.remaining_ms or 0}
    losses = {"lost": lost} if lost else {}
    return json_response({"events": found, **(times if found else {}), **losses})


def _receipt(receipt: str) -> tuple[int, int]:
    revision, _, token = receipt.partition(".")
    try:
        return number(revision), number(token)
    except ValueError:
        raise Malformed(f'expected the receipt of a fetched event, got "{receipt}"') from None


def _argument(given: dict[str, Any]) -> Any:
    """Return the one argument that `group.settle` takes with a verdict."""
    verdict = given.get("verdict", "ack")
    if verdict == "ack":
        return _result(given) if given.get("result") is not None else None
    if verdict == "nack":
        return [given.get("delay_ms"), given.get("error")]
    return {
        "extend": given.get("lease_ms"), "later": given.get("delay_ms", 0),
        "dead": given.get("error", ""),
    }.get(verdict)  # fmt: skip


def _result(given: dict[str, Any]) -> str | bytes:
    """Encode a job's result. JSON is stored as a string, as the Python client does."""
    is_json = "result_encoding" not in given
    return dumps_field(given["result"]).decode() if is_json else bytes_of(given, "result")
