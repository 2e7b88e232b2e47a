"""Writing to the outbox and the inbox in the transactions of each library."""

import asyncio
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from sqlalchemy import create_engine

from cluster.gateway.requests.arguments import effects_of
from tests.harness.outbox import (
    only_postgres,
    only_servers,
    only_sqlite,
    sqlalchemy_url,
    status,
    transaction,
)
from tremula import Client, Effect, HookContext, LimitExceeded, Malformed, effects, outbox
from tremula.events.event import Event
from tremula.outbox import inbox
from tremula.outbox.rows import decode, encode
from tremula.runtime.api.delivery import Delivery

DJANGO_PROGRAM = """
import sys
from django.conf import settings
from django.db import connection, transaction
from tremula import outbox

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}
settings.configure(DATABASES={"default": database})
for rolls_back in (True, False, False):
    with transaction.atomic():
        if outbox.inbox.record(connection, "event"):
            outbox.publish(connection, "a", "100%")
        transaction.set_rollback(rolls_back)
assert not {"cluster", "hooks", "pubsub", "sqlalchemy", "tremula.requests.types"} & {*sys.modules}
"""


@pytest.mark.parametrize(
    "effect",
    [
        effects.put("k", b"\xff", lease=2**62 + 1),
        effects.put("k", "", ttl="1h", expected_revision=0),
        effects.delete("k"),
        effects.publish("a", {"é": 1.5}, key="k", headers={"a": "b"}, schema_version="2"),
        effects.submit("q", "n", None, delay="1m", tags=["a"]),
        effects.respond(2**60, "\0"),
    ],
)
def test_a_row_is_an_effect_of_the_http_api(effect: Effect) -> None:
    """The relay and the gateway decode it to the same operation."""
    row = encode(effect)
    ((name, arguments),) = effects_of([json.loads(row)])
    item = decode(row)
    for expected in ([name, *arguments], [effect.name, *effect.arguments]):
        assert item == expected + [None] * (len(item) - len(expected))


@only_sqlite
def test_bad_arguments_write_nothing(url: str) -> None:
    """The error is raised in the transaction, which stays usable."""
    from sqlalchemy import create_engine

    with transaction(url) as connection:
        with pytest.raises(LimitExceeded, match="send a reference"):
            outbox.add(connection, effects.delete("k"), effects.publish("a", bytes(2 << 20)))
        with pytest.raises(Malformed, match='no effect "txn"'):
            outbox.txn(connection, [])
        with pytest.raises(LimitExceeded):
            inbox.record(connection, "x" * 513)
    with pytest.raises(TypeError, match="connection first"):
        outbox.publish("a", 1)
    with pytest.raises(TypeError, match="got Engine"):
        outbox.publish(create_engine(url), "a", 1)
    assert status(url).backlog == 0


@pytest.mark.parametrize(
    "effect",
    [
        effects.publish("orders placed", 1),
        effects.publish("hooks.kv.put", 1),
        effects.publish("a", 1, headers={"a": "x" * 100_000}),
        effects.emit("a.*", 1),
        effects.publish_later("a", 1, delay=f"{2**60}ms"),
        effects.put("", ""),
        effects.put("a", "", ttl="1s", lease=1),
        effects.submit("a queue", "send"),
        effects.submit("mail", "a..b"),
    ],
)
def test_an_invalid_effect_fails_at_the_call(effect: Effect) -> None:
    """After the commit, the relay could only set it aside."""
    with pytest.raises(Malformed):
        encode(effect)


@only_sqlite
def test_the_inbox_takes_jobs_and_events(url: str, client: Client, topic: str, caplog) -> None:
    """A job stays the same in another attempt and queue, but not in a rebuilt cluster."""
    inbox._warn_of_shared_records.cache_clear()
    client.submit(topic, "send")
    client.request("queue.define", [f"{topic}-new", {}])
    with transaction(url) as connection:
        with client.jobs(topic) as jobs:
            job = next(jobs)
            assert inbox.record(connection, job)
            job.give_up("failed")
        client.request("job.move", [topic, [job.id], f"{topic}-new"])
        client.request("job.retry", [f"{topic}-new", [job.id]])
        with client.jobs(f"{topic}-new") as jobs:
            assert not inbox.record(connection, next(jobs))
        event = job.delivery.event
        job.delivery.event = rebuilt = event._replace(wall_ms=event.wall_ms + 1)
        assert inbox.record(connection, job)
        for consumer in ([], ["billing"], ["mail"]):
            are_new = [
                inbox.record(connection, *consumer, each) for each in (event, event, rebuilt)
            ]
            assert are_new == [True, False, True]
    assert "without a consumer's name" in caplog.text


def test_sqlalchemy(url: str) -> None:
    """Rows follow the transaction, and inbox ids are compared exactly."""
    from sqlalchemy import NullPool, create_engine
    from sqlalchemy.orm import Session, scoped_session, sessionmaker

    engine = create_engine(sqlalchemy_url(url), poolclass=NullPool)
    sessions = Session(engine), scoped_session(sessionmaker(engine)), engine.connect()
    for name, session in zip(("a", "A", "a "), sessions, strict=True):
        for finish in (session.rollback, session.commit, session.commit):
            if inbox.record(session, name):
                outbox.publish(session, "a", ":v 100%")
            finish()
        session.close()
    assert status(url).backlog == 3


async def redeliver(connection) -> None:
    for finish in (connection.rollback, connection.commit, connection.commit):
        if await inbox.record(connection, type(connection).__name__):
            await outbox.publish(connection, "a", 1)
        await finish()


@pytest.mark.parametrize("url", ["sqlite", "postgres"], indirect=True)
def test_async_sqlalchemy(url: str) -> None:
    """A rollback and a redelivery leave no row."""
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    async def write() -> None:
        driver = "+aiosqlite:" if url.startswith("sqlite") else "+asyncpg:"
        engine = create_async_engine(url.replace(":", driver, 1))
        async with AsyncSession(engine) as session, engine.connect() as connection:
            await redeliver(session)
            await redeliver(connection)
        await engine.dispose()

    asyncio.run(write())
    assert status(url).backlog == 2


@only_postgres
def test_async_drivers(url: str) -> None:
    """A pool is refused, because it would write outside the transaction."""
    import asyncpg
    import psycopg

    async def write() -> None:
        async with await psycopg.AsyncConnection.connect(url) as connection:
            await redeliver(connection)
        async with asyncpg.create_pool(url, min_size=1) as pool, pool.acquire() as connection:
            with pytest.raises(TypeError, match="got Pool"):
                outbox.publish(pool, "a", 1)
            for _ in range(2):
                async with connection.transaction():
                    if await inbox.record(connection, "asyncpg"):
                        await outbox.publish(connection, "a", 1)

    asyncio.run(write())
    assert status(url).backlog == 2


@pytest.mark.slow
@only_sqlite
def test_django_without_the_server_packages(url: str) -> None:
    """Rows follow `atomic`, and only the client is imported."""
    path = url.removeprefix("sqlite:///")
    subprocess.run([sys.executable, "-c", DJANGO_PROGRAM, path], check=True)
    assert status(url).backlog == 1


@only_servers
def test_one_of_several_concurrent_deliveries_is_new(url: str) -> None:
    """The primary key makes the other transactions wait."""

    def deliver(_: int) -> bool:
        with transaction(url) as connection:
            return inbox.record(connection, "event")

    with ThreadPoolExecutor(4) as threads:
        assert sum(threads.map(deliver, range(4))) == 1


@only_sqlite
def test_the_inbox_tells_proposed_writes_apart(url: str) -> None:
    """The writes that a veto rule checks have no revision, in any form of the call."""
    event = Event._make([None] * len(Event._fields))._replace(revision=0)
    deliveries = (Delivery(event, "a", False),)
    with transaction(url) as connection:
        for _ in range(2):
            context = HookContext(
                deliveries=deliveries,
                handler="h",
                attempt=1,
                fencing_token=1,
                cluster_id="c",
                log=None,
            )
            assert inbox.record(connection, context)
            assert not inbox.record(connection, context, event)
            assert inbox.record(connection, "rule", event)


@only_sqlite
def test_the_inbox_records_each_event_for_each_handler(url: str) -> None:
    """The attempt, the owner and the batch do not matter."""
    blank = Event._make([None] * len(Event._fields))
    first, second = (Delivery(blank._replace(revision=each), "a", False) for each in (1, 2))
    context = HookContext(
        deliveries=(first,), handler="h", attempt=1, fencing_token=1, cluster_id="c", log=None
    )
    batch = replace(context, deliveries=(first, second))
    with transaction(url) as connection:
        assert not inbox.record(connection, replace(context, fencing_token=0)), "a dry run"
        assert inbox.record(connection, context)
        assert not inbox.record(connection, replace(context, attempt=2, fencing_token=2))
        assert inbox.record(connection, replace(context, handler="other"))
        assert [inbox.record(connection, batch, each) for each in batch.events] == [False, True]
        with pytest.raises(TypeError, match="pass each"):
            inbox.record(connection, batch)


@only_sqlite
def test_a_schema_map_is_reported(url: str, caplog: pytest.LogCaptureFixture) -> None:
    """The row still goes to the table on the search path."""
    engine = create_engine(url, execution_options={"schema_translate_map": {None: "tenant"}})
    with engine.begin() as connection:
        outbox.publish(connection, "a", "")
    engine.dispose()
    assert status(url).backlog == 1
    assert "schema_translate_map does not apply" in caplog.text
