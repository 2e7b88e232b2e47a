"""The route that returns the response of a webhook's receiver."""

from starlette.responses import Response

from cluster.gateway.requests.route_call import RouteCall


async def receiver_response(call: RouteCall) -> Response:
    """Return the stored response as raw bytes, so that a browser never renders it as our page."""
    body = await call.client.webhooks.answer(call.path["webhook"], call.number("number"))
    return Response(body, media_type="application/octet-stream")
