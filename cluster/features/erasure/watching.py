"""Wait on any node for an erasure to end."""

import trio

from cluster.core.server.node import ServedNode
from cluster.features.erasure import queries, table
from tremula.client.api.admin.erasure import is_advancing
from tremula.limits.keys import ERASURE_WATCH_MS


async def watch(node: ServedNode, erasure_id: int, timeout_ms: int | None) -> bool:
    """Handle `erasure.watch`."""
    with trio.move_on_after(min(timeout_ms or ERASURE_WATCH_MS, ERASURE_WATCH_MS) / 1000):
        while True:
            erasure = table.find(node.machine.connection, erasure_id)
            if erasure is not None and not is_advancing(queries.describe(node.machine, erasure)):
                return True
            changed = trio.Event()
            node.on_metadata.append(changed.set)
            try:
                await changed.wait()
            finally:
                node.on_metadata.remove(changed.set)
    return False
