"""Request and reply over HTTP.

POST /requests/prices.get?wait=5  apples   -> {"id": 7, "reply": {"payload": "1.20", ...}}
POST /requests/7/reply            1.20     -> {"accepted": true}
"""

from contextlib import suppress
from typing import Final

from starlette.responses import Response

from cluster.gateway.requests.route_call import RouteCall, json_response
from tremula.client.api.events.request_reply import REPLY_MARGIN_MS
from tremula.effects import REPLY_MS
from tremula.errors import Malformed, Timeout, TremulaError
from tremula.values.units import as_duration

WAIT_MS_MIN: Final = 250  # the wait of a request without `wait`


async def send_request(call: RouteCall) -> Response:
    """`POST /requests/TOPIC`: the body is the payload."""
    headers, body = call.request.headers, call.body
    wait_ms = (call.count("wait", 0) or 0) * 1_000
    timeout_ms = call.count("timeout_ms", wait_ms or REPLY_MS)
    if not timeout_ms:
        raise Malformed("timeout_ms must be at least 1")
    request_id = await call.client.emit(
        call.path["topic"],
        body,
        reply_within=as_duration(timeout_ms),
        key=call.query.get("key"),
        content_type=headers.get("content-type"),
        message_id=headers.get("idempotency-key"),
    )
    if wait_ms:
        # The request is committed, so a failed wait is no refusal. The client can wait with GET.
        with suppress(TremulaError):
            wait_ms = wait_ms if wait_ms < timeout_ms else timeout_ms + REPLY_MARGIN_MS
            return await _reply(call, request_id, wait_ms)
    return json_response({"id": request_id, "reply": None}, status=202)


async def fetch(call: RouteCall) -> Response:
    """`GET /requests/ID`: wait for the reply."""
    wait_ms = (call.count("wait", 0) or 0) * 1_000
    return await _reply(call, call.number("id"), max(wait_ms, WAIT_MS_MIN))


async def respond(call: RouteCall) -> Response:
    """`POST /requests/ID/reply`: the body is the reply."""
    body, content_type = call.body, call.request.headers.get("content-type")
    accepted = await call.client.respond(call.number("id"), body, content_type=content_type)
    return json_response({"accepted": accepted})


async def _reply(call: RouteCall, request_id: int, timeout_ms: int) -> Response:
    """Wait for a reply. It is kept for a retry, because the response may get lost."""
    try:
        reply = await call.client.reply(request_id, keep=True, timeout=as_duration(timeout_ms))
    except Timeout:
        return json_response({"id": request_id, "reply": None}, status=202)
    fields = await call.keep_for_retries(None if reply is None else reply.fields())
    return json_response({"id": request_id, "reply": fields})
