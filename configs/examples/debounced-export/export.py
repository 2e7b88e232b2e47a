"""Export all orders once after each burst of changes.

cluster kv put orders/1 '{"item": "tea"}'
"""

import json
import os
from pathlib import Path

from tremula import AsyncHookContext, hook

FILE = Path(os.environ.get("TREMULA_EXAMPLES", "."), "orders.json")


@hook(
    "hooks.kv.*",
    filter='event.key.startsWith("orders/")',
    order_by="handler",
    debounce="500ms",
    debounce_max="5s",
    timeout="20s",
)
async def export_orders(context: AsyncHookContext) -> None:
    """Read and export the current orders. The newest event replaces all earlier ones."""
    orders = {}
    async for row in context.client.every_key("orders/"):
        orders[row.key] = json.loads(row.value)
    part = FILE.with_suffix(".part")
    part.write_text(json.dumps(orders, indent=2, sort_keys=True))
    part.replace(FILE)
    context.log.info("orders exported", orders=len(orders), events=1 + context.coalesced)
