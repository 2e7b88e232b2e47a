"""etcd's Lease service, on the native leases. etcd counts whole seconds."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.call import EtcdCall
from cluster.gateway.etcd.errors import LEASE_NOT_FOUND, LEASE_TTL_TOO_LARGE, EtcdError
from tremula.errors import Malformed, partly_applied_if
from tremula.limits.keys import LEASE_RENEW_IDS_MAX, TTL_MS_MAX
from tremula.protocol import LOCAL

TTL_S_MIN: Final = 2
"""etcd's minimum with its default election timeout. A shorter TTL is raised to it."""
TTL_S_MAX: Final = 9_000_000_000
"""etcd's maximum. A TTL between 100 years and this is lowered to 100 years."""


async def grant(call: EtcdCall, request: pb.Message) -> pb.Message:
    if request.TTL > TTL_S_MAX:
        raise EtcdError(*LEASE_TTL_TOO_LARGE)
    if request.ID < 0:
        raise Malformed("a lease id must be positive, or 0 to let the cluster choose one")
    ttl_s = min(max(request.TTL, TTL_S_MIN), TTL_MS_MAX // 1000)
    lease_id = await call.request("lease.grant", [ttl_s * 1000, request.ID or None])
    with partly_applied_if(True):
        return pb.LeaseGrantResponse(header=await _header(call), ID=lease_id, TTL=ttl_s)


async def revoke(call: EtcdCall, request: pb.Message) -> pb.Message:
    if request.ID <= 0:
        raise EtcdError(*LEASE_NOT_FOUND)
    await call.request("lease.revoke", [request.ID])
    with partly_applied_if(True):
        return pb.LeaseRevokeResponse(header=await _header(call))


async def time_to_live(call: EtcdCall, request: pb.Message) -> pb.Message:
    lease = await call.request("lease.get", [request.ID]) if request.ID > 0 else None
    response = pb.LeaseTimeToLiveResponse(header=await _header(call), ID=request.ID, TTL=-1)
    if lease is not None:
        response.TTL, response.grantedTTL = lease["remaining_ms"] // 1000, _seconds(lease["ttl_ms"])
        if request.keys:
            response.keys.extend(key.encode() for key in lease["keys"])
    return response


async def leases(call: EtcdCall, request: pb.Message) -> pb.Message:
    response, after, more = pb.LeaseLeasesResponse(), 0, True
    while more:
        page, more = await call.request("lease.list", [after])
        for lease in page:
            after = response.leases.add(ID=lease["id"]).ID
    response.header.CopyFrom(await _header(call))
    return response


async def keep_alive(
    call: EtcdCall,
    requests: AsyncIterator[pb.Message],
    send: Callable[[pb.Message], Awaitable[None]],
) -> None:
    """Respond to renewals in order. Those that arrive during one operation share the next."""
    waiting: asyncio.Queue[int | Exception | None] = asyncio.Queue(LEASE_RENEW_IDS_MAX)

    async def read() -> None:
        try:
            async for request in requests:
                await waiting.put(request.ID)
            await waiting.put(None)
        except Exception as error:
            await waiting.put(error)

    reader = asyncio.create_task(read())
    try:
        while True:
            batch = [await waiting.get()]
            while len(batch) < LEASE_RENEW_IDS_MAX and not waiting.empty():
                batch.append(waiting.get_nowait())
            if ids := [each for each in batch if isinstance(each, int)]:
                for response in await _renew(call, ids):
                    await send(response)
            if isinstance(batch[-1], Exception):
                raise batch[-1]
            if batch[-1] is None:
                return
    finally:
        reader.cancel()


async def _renew(call: EtcdCall, ids: list[int]) -> list[pb.Message]:
    """Renew leases. One that is gone is no error: its TTL is 0."""
    valid = [each for each in dict.fromkeys(ids) if each > 0]
    gone = set(await call.request("lease.renew", [valid])) if valid else ()
    alive = [each for each in valid if each not in gone]
    revision, ttls_ms = await call.request("etcd.leases", [alive, LOCAL])
    if not all(ttls_ms):  # the client may have moved to a node that lags
        revision, ttls_ms = await call.request("etcd.leases", [alive])
    header, ttls_s = call.header(revision), dict(zip(alive, map(_seconds, ttls_ms), strict=True))
    return [pb.LeaseKeepAliveResponse(header=header, ID=i, TTL=ttls_s.get(i, 0)) for i in ids]


async def _header(call: EtcdCall) -> pb.Message:
    """Read the revision from the node that has just responded, so it covers that request."""
    status = await call.request("etcd.status", [LOCAL])
    return call.header(status["revision"], status["term"])


def _seconds(ttl_ms: int) -> int:
    """Round down, but not to 0, which means that the lease is gone."""
    return ttl_ms and max(1, ttl_ms // 1000)
