"""Server-sent events with plain Starlette: a queue for each viewer, and no log or permissions.

Run it with a port. It is the lower bound for `./dev bench viewers`.
"""

import asyncio
import json
import sys
from collections import defaultdict
from collections.abc import AsyncIterator

import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from cluster.core.net.descriptors import raise_limit

rooms: defaultdict[str, set[asyncio.Queue[bytes]]] = defaultdict(set)


async def stream(request: Request) -> Response:
    async def follow(room: set[asyncio.Queue[bytes]]) -> AsyncIterator[bytes]:
        queue: asyncio.Queue[bytes] = asyncio.Queue()
        room.add(queue)
        try:
            yield b"id: 0\n\n"
            while True:
                yield await queue.get()
        finally:
            room.discard(queue)

    messages = follow(rooms[request.query_params["key"]])
    return StreamingResponse(messages, media_type="text/event-stream")


async def publish(request: Request) -> Response:
    for event in await request.json():
        message = b"id: 1\ndata: %b\n\n" % json.dumps(event).encode()
        for queue in rooms.get(event["key"], ()):
            queue.put_nowait(message)
    return Response()


if __name__ == "__main__":
    raise_limit()
    routes = [Route("/stream", stream), Route("/publish", publish, methods=["POST"])]
    uvicorn.run(
        Starlette(routes=routes), port=int(sys.argv[1]), log_level="error", timeout_keep_alive=600
    )
