"""gRPC's health service, for probes and load balancers.

As in etcd, it knows only the empty service name and needs no leader, so it agrees with `/livez`.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

# These are encoded like the service's messages: a name, and a status.
from google.protobuf.wrappers_pb2 import Int32Value, StringValue

from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.call import EtcdCall
from cluster.gateway.etcd.errors import Code, EtcdError
from cluster.gateway.etcd.methods import Method

POLL_INTERVAL_S: Final = 1.0
_SERVING, _NOT_SERVING, _SERVICE_UNKNOWN = 1, 2, 3


async def check(call: EtcdCall, request: pb.Message) -> pb.Message:
    if request.value:
        raise EtcdError(Code.NOT_FOUND, "unknown service")
    return Int32Value(value=await _status(call))


async def watch(
    call: EtcdCall,
    requests: AsyncIterator[pb.Message],
    send: Callable[[pb.Message], Awaitable[None]],
) -> None:
    """Send the status, and then each change of it."""
    if (request := await anext(requests, None)) is None:
        raise EtcdError(Code.INTERNAL, "grpc: expected exactly one request message")
    sent = None
    while True:
        status = _SERVICE_UNKNOWN if request.value else await _status(call)
        if status != sent:
            await send(Int32Value(value=(sent := status)))
        await asyncio.sleep(POLL_INTERVAL_S)


async def _status(call: EtcdCall) -> int:
    return _NOT_SERVING if await call.service.problem(needs_ready=False) else _SERVING


METHODS: Final = (
    Method("Health/Check", StringValue, check, (), is_public=True),
    Method("Health/Watch", StringValue, watch, (), is_stream=True, is_public=True),
)
