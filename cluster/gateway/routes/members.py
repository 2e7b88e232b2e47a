"""Routes that tell whether members can be stopped."""

from starlette.responses import Response

from cluster.gateway.requests.route_call import RouteCall, json_response
from tremula.errors import Rejected


async def health(call: RouteCall) -> Response:
    """`GET /members/health`."""
    return json_response(await call.send_request("member.health"))


async def ok_to_stop(call: RouteCall) -> Response:
    """`GET /members/NAME/ok-to-stop`: the status is the answer, as in `curl --fail`."""
    health = await call.send_request("member.health", [call.path["name"]])
    if not health["ok_to_stop"]:
        raise Rejected("quorum_at_risk", health["reason"])
    return json_response(health)
