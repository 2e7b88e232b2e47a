"""One business transaction, as each supported library writes it."""

import asyncio
from collections.abc import Callable
from contextlib import closing
from typing import Any, NamedTuple

from tests.harness.outbox import sqlalchemy_url
from tremula import outbox


class Order(NamedTuple):
    """Publishes its number, unless the inbox has it."""

    topic: str
    number: int
    commits: bool

    def place(self, connection: Any) -> None:
        if outbox.inbox.record(connection, str(self.number)):
            outbox.publish(connection, self.topic, self.number)
        (connection.commit if self.commits else connection.rollback)()

    async def place_async(self, connection: Any, transaction: Any) -> None:
        if await outbox.inbox.record(connection, str(self.number)):
            await outbox.publish(connection, self.topic, self.number)
        await (transaction.commit if self.commits else transaction.rollback)()


def _engine(url: str) -> Any:
    from sqlalchemy import NullPool, create_engine

    return create_engine(sqlalchemy_url(url), poolclass=NullPool)


def _driver(url: str, order: Order) -> None:
    with closing(_engine(url).raw_connection()) as pooled:
        order.place(pooled.driver_connection)


def _sqlalchemy(url: str, order: Order) -> None:
    from sqlalchemy.orm import Session

    with Session(_engine(url)) as session:
        order.place(session)


async def _async_sqlalchemy(url: str, order: Order) -> None:
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    engine = create_async_engine(sqlalchemy_url(url).replace("sqlite:", "sqlite+aiosqlite:"))
    async with AsyncSession(engine) as session:
        await order.place_async(session, session)
    await engine.dispose()


async def _async_psycopg(url: str, order: Order) -> None:
    import psycopg

    connection = await psycopg.AsyncConnection.connect(url, prepare_threshold=None)
    async with connection, connection.pipeline():
        await order.place_async(connection, connection)


async def _asyncpg(url: str, order: Order) -> None:
    import asyncpg

    connection = await asyncpg.connect(url, statement_cache_size=0)  # as PgBouncer requires
    transaction = connection.transaction()
    await transaction.start()
    await order.place_async(connection, transaction)
    await connection.close()


LIBRARIES: dict[str, list[Callable[[str, Order], Any]]] = {
    "mysql": [_driver, _sqlalchemy],
    "sqlite": [_driver, _sqlalchemy, _async_sqlalchemy],
    "postgresql": [_driver, _sqlalchemy, _async_sqlalchemy, _async_psycopg, _asyncpg],
}


def place(library: Callable[[str, Order], Any], url: str, order: Order) -> None:
    coroutine = library(url, order)
    if coroutine is not None:
        asyncio.run(coroutine)
