"""Routes for leases. Ids are hexadecimal strings, because JavaScript cannot hold 63 bits."""

from http import HTTPStatus
from typing import Any

from starlette.responses import Response

from cluster.gateway.protocol.headers import forwarded_prefix
from cluster.gateway.requests.route_call import PREFIX, RouteCall, json_response
from tremula.client.api.effects import lease_id
from tremula.client.api.leases.lease import unknown_lease
from tremula.client.api.leases.requests import ttl_of
from tremula.protocol import raises_malformed
from tremula.values.lease_ids import format_lease_id
from tremula.values.units import as_keywords


async def grant(call: RouteCall) -> Response:
    """`POST /leases`: `{"ttl": "10s"}`."""
    ttl = raises_malformed(as_keywords)(call.fields).get("ttl")
    name = format_lease_id(await call.client.leases.grant(ttl, id=call.fields.get("id")))
    headers = {"Location": f"{forwarded_prefix(call.request)}{PREFIX}/leases/{name}"}
    return json_response({"id": name, "ttl_ms": ttl_of(ttl)}, headers, HTTPStatus.CREATED)


async def renew(call: RouteCall) -> Response:
    """`POST /leases/ID/renew`."""
    renewed = lease_id(call.path["id"])
    if await call.client.leases.renew(renewed):
        raise unknown_lease(renewed)
    return json_response({"id": format_lease_id(renewed)})


async def renew_many(call: RouteCall) -> Response:
    """`POST /leases/renew`: `{"ids": [...]}`."""
    gone = await call.client.leases.renew(*call.fields["ids"])
    return json_response({"gone": [format_lease_id(each) for each in gone]})


async def revoke(call: RouteCall) -> Response:
    """`DELETE /leases/ID`."""
    return json_response({"deleted": await call.client.leases.revoke(call.path["id"])})


async def read(call: RouteCall) -> Response:
    """`GET /leases/ID`."""
    return json_response(_with_hex_id(await call.client.leases.info(call.path["id"])))


async def page(call: RouteCall) -> Response:
    """`GET /leases?after=ID`."""
    after = lease_id(call.query["after"]) if "after" in call.query else None
    leases, more = await call.send_request("lease.list", after, call.count("limit"), call.level)
    return json_response({"leases": [_with_hex_id(each) for each in leases], "more": more})


def _with_hex_id(lease: dict[str, Any]) -> dict[str, Any]:
    return {**lease, "id": format_lease_id(lease["id"])}
