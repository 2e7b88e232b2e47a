"""A gRPC server that responds to every call with a fixed message: the ceiling that jh2 sets.

It has the etcd port's event loop and its settings of jh2, and one task for each call. It sends
with jh2's public methods, and does not look at paths, messages or credentials.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from typing import Any

import uvloop
from jh2 import events

from cluster.gateway.etcd.http2_state import GRPC_HEADERS, GRPC_OK, StateMachine
from cluster.gateway.serving import COLLECTOR_THRESHOLDS

RESPONSE = b"\0\0\0\0\4\x0a\x02\x18\x01"  # a header with revision 1


class FixedResponses(asyncio.Protocol):
    """One connection."""

    def connection_made(self, transport: Any) -> None:
        self._transport, self._h2, self._loop = (
            transport,
            StateMachine(1 << 16),
            asyncio.get_running_loop(),
        )

    def data_received(self, data: bytes) -> None:
        for event in self._h2.receive_data(data):
            if type(event) is events.DataReceived:
                self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif type(event) is events.StreamEnded:
                self._loop.create_task(self._respond(event.stream_id))
        self._loop.call_soon(lambda: self._transport.write(self._h2.data_to_send()))

    async def _respond(self, stream: int) -> None:
        self._h2.send_headers(stream, GRPC_HEADERS)
        self._h2.send_data(stream, RESPONSE)
        self._h2.send_headers(stream, GRPC_OK, end_stream=True)


async def serve(port: int) -> None:
    """Print a line once the port is open, and serve until the process is killed."""
    server = await asyncio.get_running_loop().create_server(FixedResponses, "127.0.0.1", port)
    gc.freeze()
    gc.set_threshold(*COLLECTOR_THRESHOLDS)
    print(flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1])))
