"""An asyncio handler that runs on the nodes, and records shipments in Postgres."""

from dataclasses import dataclass
from pathlib import Path

import asyncpg

from tremula import HookContext, hook, on_shutdown, on_startup
from tremula.outbox import inbox

SOCKET_FOLDER = (Path(__file__).parent / ".tremula/postgres").resolve()
pool: asyncpg.Pool


@on_startup
async def connect() -> None:
    global pool
    pool = await asyncpg.create_pool(host=str(SOCKET_FOLDER), user="postgres", min_size=1)


@on_shutdown(overlap=True)
async def disconnect() -> None:
    await pool.close()


@dataclass
class Printed:
    order: int
    label: str


@hook("labels.printed")
async def ship(context: HookContext, printed: Printed) -> None:
    async with pool.acquire() as connection, connection.transaction():
        if not await inbox.record(connection, context):
            return  # a redelivery must not count twice
        item = await connection.fetchval(
            "UPDATE shop_order SET status = 'shipped', label = $2 WHERE id = $1 RETURNING item",
            printed.order,
            printed.label,
        )
        await connection.execute(
            "INSERT INTO shop_sales (item, shipped) VALUES ($1, 1)"
            " ON CONFLICT (item) DO UPDATE SET shipped = shop_sales.shipped + 1",
            item,
        )
