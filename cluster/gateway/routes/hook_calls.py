"""Calls of hooks over HTTP.

POST /handlers/withdraw/call?key=ann  30   -> {"result": 70}
"""

from http import HTTPStatus
from typing import Annotated, Any, Final, Literal, NotRequired, TypedDict

from starlette.responses import Response

from cluster.gateway.protocol.problems import problem
from cluster.gateway.requests.route_call import RouteCall, json_response
from tremula.events.calls import DECLINED
from tremula.requests.types.base import Count, Doc
from tremula.runtime.api.exceptions import Decline
from tremula.values.units import as_duration

_CURL_DEFAULT: Final = "application/x-www-form-urlencoded"  # the hook's annotation then decides
_NULL_IF_EMPTY: Final = (None, _CURL_DEFAULT, "application/json")


class CallQuery(TypedDict, total=False):
    topic: Annotated[str, Doc("Required unless the handler has exactly one.")]
    key: str
    timeout_ms: Annotated[Count, Doc("After this time, the call fails with `call_expired`.")]


class Called(TypedDict):
    result: Annotated[Any, Doc("What the hook has returned.")]
    result_encoding: NotRequired[Annotated[Literal["utf-8", "base64"], Doc("Only for bytes.")]]


async def call_hook(call: RouteCall) -> Response:
    """`POST /handlers/HANDLER/call`: the body is the payload."""
    content_type = call.request.headers.get("content-type")
    try:
        result = await call.client.call(
            call.path["handler"],
            call.body if call.body or content_type not in _NULL_IF_EMPTY else None,
            topic=call.query.get("topic"),
            key=call.query.get("key"),
            content_type=None if content_type == _CURL_DEFAULT else content_type,
            timeout=as_duration(call.count("timeout_ms")),
        )
    except Decline as refusal:
        return problem(
            HTTPStatus.CONFLICT,
            refusal.reason,
            kind="rejected",
            code=DECLINED,
            details=refusal.details,
        )
    return json_response({"result": result})
