"""Routes for locks.

POST   /locks/reports  {"ttl": "15s", "wait": 30}  -> {"key": ..., "token": 7, "lease": "1f..."}
DELETE /locks/reports?lease=1f...                     -> {"released": true}
"""

import asyncio
from typing import Any

from starlette.requests import ClientDisconnect
from starlette.responses import Response

from cluster.gateway.protocol.bodies import bytes_of, text_of
from cluster.gateway.protocol.headers import ENDS_AT_EOF
from cluster.gateway.requests.route_call import RouteCall, json_response
from tremula.client.api.effects import lease_id
from tremula.client.api.locks import Contender, LockOptions
from tremula.client.facades.asyncio_coordination import AsyncioHeldLock, AsyncioLock
from tremula.errors import Malformed, Stopping, partly_applied_if
from tremula.protocol import raises_malformed
from tremula.values.lease_ids import format_lease_id
from tremula.values.units import as_keywords


async def acquire(call: RouteCall) -> Response:
    """`POST /locks/NAME`. The gateway renews the lease while it waits; then the caller must."""
    name, fields = call.path["name"], call.fields
    value = bytes_of(fields, "value") if "value" in fields else b""
    ttl, wait_s = raises_malformed(as_keywords)(fields).get("ttl"), fields.get("wait") or 0
    options = LockOptions(ttl=ttl, timeout=f"{wait_s}s")
    if fields.get("limit") is not None:
        if fields.get("election"):
            raise Malformed("an election has one leader: give either limit or election")
        lock = call.client.semaphore(name, fields["limit"], value=value, **options)
    elif fields.get("election"):
        lock = call.client.election(name).campaign(value, **options)
    else:
        lock = call.client.lock(name, value=value, **options)
    held = await (_wait(call, lock) if wait_s else lock.acquire())
    with partly_applied_if(True):  # it is held until its lease expires
        await held.detach()
        if wait_s:  # The caller gets the whole TTL.
            await call.send_request("lease.renew", [held.lease])
    return json_response(
        {"key": held.key, "token": held.token, "lease": format_lease_id(held.lease)}
    )


async def _wait(call: RouteCall, lock: AsyncioLock) -> AsyncioHeldLock:
    """Acquire a lock, but leave its queue if the caller disconnects or the gateway stops."""
    call.request.scope[ENDS_AT_EOF] = True
    acquiring = asyncio.ensure_future(lock.acquire())
    disconnect = asyncio.ensure_future(call.request.receive())
    closing = asyncio.ensure_future(call.service.closing.wait())
    try:
        await asyncio.wait([acquiring, disconnect, closing], return_when=asyncio.FIRST_COMPLETED)
    finally:
        del call.request.scope[ENDS_AT_EOF]
        for task in (acquiring, disconnect, closing):
            task.cancel()
    if acquiring.done():
        return acquiring.result()
    await asyncio.wait([acquiring])
    raise Stopping() if call.service.closing.is_set() else ClientDisconnect()


async def watch(call: RouteCall) -> Response:
    """`GET /contenders?key=NAME/LEASE&token=7&state=waiting&wait=30`."""
    arguments = call.query["key"], call.count("token"), call.query["state"]
    return json_response({"state": await call.poll("lock.wait", *arguments)})


async def release(call: RouteCall) -> Response:
    """`DELETE /locks/NAME?lease=ID`."""
    key = f"{call.path['name']}/{lease_id(call.query['lease']):x}"
    was_holder, _ = await call.send_request("lock.release", key, True)
    return json_response({"released": was_holder})


async def read(call: RouteCall) -> Response:
    """`GET /locks/NAME`."""
    rows, after, revision = await call.send_request(
        "lock.get", call.path["name"], call.count("after"), call.count("limit"), call.level
    )
    contenders = [_fields(dict(zip(Contender._fields, row, strict=False))) for row in rows]
    return json_response({"contenders": contenders, "after": after, "revision": revision})


def _fields(contender: dict[str, Any]) -> dict[str, Any]:
    value = contender.pop("value")
    shown = {} if value is None else text_of("value", value)
    return {**contender, "lease": format_lease_id(contender["lease"]), **shown}
