"""The event loop of a gateway, and what runs on it besides requests."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from cluster.gateway.connections import Loop
from cluster.gateway.nodes import Nodes
from cluster.gateway.service import Service
from cluster.gateway.trio_guest import guest
from cluster.net import descriptors

HEARTBEAT_S: Final = 2
STOP_TIMEOUT_S: Final = 3
"""How long requests may take to finish at shutdown. Streams end at once."""
COLLECTOR_THRESHOLDS: Final = (10_000, 10, 10)
"""Requests create few reference cycles.

With the default thresholds, garbage collection takes a tenth of a request's time, and more under
load.
"""


def run_loop(main: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run the event loop of a server in this thread."""
    with suppress(OSError, ValueError):  # each connection needs a file descriptor
        descriptors.raise_limit()
    gc.freeze()
    gc.set_threshold(*COLLECTOR_THRESHOLDS)
    with asyncio.Runner(loop_factory=Loop) as runner:
        runner.run(main())


@asynccontextmanager
async def hosting_clients(service: Service, nodes: Nodes) -> AsyncIterator[None]:
    """Host the callers' clients on the running loop, and close them at the end."""
    service.started()
    loop = asyncio.get_running_loop()
    nodes.on_changed = lambda: loop.call_soon_threadsafe(service.callers.renew)
    cleanup = asyncio.create_task(service.callers.run_cleanup())
    async with guest() as nodes.host:
        try:
            yield
        finally:
            cleanup.cancel()
            await service.callers.aclose()
