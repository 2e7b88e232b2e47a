"""Hooks that use the database, in Django's worker or on a node."""

import asyncio

from asgiref.sync import sync_to_async
from django.db import connection

from tremula import HookContext, hook


def query(sql: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql)


@hook("sql.blocking", start="earliest", max_attempts=1, timeout="30s")
def blocking(context: HookContext, sql: str) -> None:
    query(sql)
    if context.key:
        connection.close()


@hook("sql.awaited", start="earliest", max_attempts=1, timeout="30s", loop="asyncio")
async def awaited(context: HookContext, sql: str) -> None:
    await sync_to_async(query)(sql)
    await asyncio.to_thread(query, sql)
