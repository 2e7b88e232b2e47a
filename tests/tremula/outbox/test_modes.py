"""The less common modes, privileges and URLs of the databases and libraries."""

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.harness.outbox import (
    commit,
    contents,
    drain,
    execute,
    only_postgres,
    only_servers,
    only_sqlite,
    query,
    sqlalchemy_url,
    status,
    transaction,
)
from tremula import Client, outbox, publish
from tremula.outbox import OutboxError, inbox
from tremula.outbox.drivers import Database
from tremula.outbox.urls import parse_url


def test_autocommit_is_refused_where_it_misleads(url: str) -> None:
    """A row of the outbox may commit alone, but not in what looks like a transaction."""
    from sqlalchemy import NullPool, create_engine

    with closing(Database(url).connect()) as connection:
        outbox.publish(connection, "a", 1)
        with pytest.raises(OutboxError, match="autocommit"):
            inbox.record(connection, "a")
    engine = create_engine(sqlalchemy_url(url), isolation_level="AUTOCOMMIT", poolclass=NullPool)
    with engine.begin() as connection, pytest.raises(OutboxError, match="autocommit"):
        outbox.publish(connection, "a", 1)
    assert status(url).backlog == 1


@only_postgres
def test_psycopg_pipelines_cursors_and_row_factories(url: str) -> None:
    """The inbox's result does not depend on them."""
    import psycopg

    for cursor in (psycopg.Cursor, psycopg.ClientCursor, psycopg.RawCursor):
        rows = psycopg.rows.class_row(object)
        connection = psycopg.connect(url, autocommit=True, cursor_factory=cursor, row_factory=rows)
        with connection, connection.pipeline(), connection.transaction():
            outbox.publish(connection, "a", "100%")
            assert [inbox.record(connection, cursor.__name__) for _ in range(2)] == [True, False]
    assert status(url).backlog == 3


@only_postgres
def test_psycopg2_has_a_transaction_in_a_with_block(url: str) -> None:
    """The block is a transaction in autocommit mode too, although it has not sent BEGIN yet."""
    with closing(pytest.importorskip("psycopg2").connect(url)) as connection:
        connection.autocommit = True
        with pytest.raises(OutboxError, match="autocommit"):
            inbox.record(connection, "a")
        with connection:
            assert [inbox.record(connection, "a") for _ in range(2)] == [True, False]


def test_other_sqlalchemy_objects_work_or_are_refused(url: str) -> None:
    """A raw connection stands for the driver's."""
    from sqlalchemy import NullPool, create_engine

    engine = create_engine(sqlalchemy_url(url), poolclass=NullPool)
    with closing(engine.raw_connection()) as raw:
        for end in (raw.rollback, raw.commit):
            assert inbox.record(raw, "a")
            outbox.publish(raw, "a", 1)
            end()
    assert status(url).backlog == 1
    with engine.connect() as connection, pytest.raises(TypeError, match="got RootTransaction"):
        outbox.publish(connection.begin(), "a", 1)


@only_postgres
def test_the_second_host_of_a_url_is_tried(url: str, tmp_path: Path) -> None:
    """The first is a folder without a socket."""
    address, name = url.partition("@")[2].split("/")
    assert status(f"postgresql://postgres@/{name}?host={tmp_path}:1&host={address}").backlog == 0


@pytest.mark.slow
@only_postgres
def test_async_mistakes_are_refused(url: str) -> None:
    """A coroutine would count as true, and a record that commits alone would outlive a failure."""
    from sqlalchemy.ext.asyncio import create_async_engine

    async def write() -> None:
        engine = create_async_engine(url.replace(":", "+asyncpg:", 1), isolation_level="AUTOCOMMIT")
        async with engine.connect() as connection:
            for each in connection, (await connection.get_raw_connection()).driver_connection:
                with pytest.raises(TypeError, match="await"):
                    bool(inbox.record(each, "a"))
                with pytest.raises(OutboxError, match="autocommit"):
                    await asyncio.create_task(inbox.record(each, "a"))
        await engine.dispose()

    asyncio.run(write())


@only_sqlite
def test_a_row_goes_to_the_database_of_the_model(url: str, tmp_path: Path) -> None:
    """If a session has not changed a model, only a single database is unambiguous."""
    from sqlalchemy import Column, Integer, NullPool, create_engine
    from sqlalchemy.orm import Session, declarative_base

    class Order(declarative_base()):
        __tablename__ = "orders"
        id: Any = Column(Integer, primary_key=True)

    engine = create_engine(url, poolclass=NullPool)
    other = create_engine(f"sqlite:///{tmp_path}/other.db", poolclass=NullPool)
    Order.metadata.create_all(engine)
    with Session(binds={Order: engine}) as session, session.begin():
        outbox.publish(session, "a", "the only database")
    with Session(other, binds={Order: engine}) as session, session.begin():
        with pytest.raises(OutboxError, match="bind_arguments"):
            outbox.publish(session, "a", "ambiguous")
        outbox.publish(session.connection(bind_arguments={"mapper": Order}), "a", "chosen")
        session.add(Order())
        outbox.publish(session, "a", "pending")
        with session.begin_nested():
            outbox.publish(session, "a", "flushed")
    assert status(url).backlog == 4


def test_create_does_not_wait_for_an_open_transaction(url: str) -> None:
    """All other writers would queue behind it."""
    with transaction(url) as connection:
        outbox.publish(connection, "a", 1)
        outbox.Table(url).create()


@pytest.mark.slow
@only_servers
def test_changing_rows_is_the_only_privilege_needed(client: Client, url: str, topic: str) -> None:
    """Even `create` needs no other privilege if the tables exist."""
    user = topic[:16]
    tables = "*" if url.startswith("mysql") else "ALL TABLES IN SCHEMA public"
    execute(
        url, f"CREATE USER {user}", f"GRANT SELECT, INSERT, UPDATE, DELETE ON {tables} TO {user}"
    )
    drain(client, url)
    limited = f"{url}?user={user}"
    outbox.Table(limited).create()
    commit(limited, publish(topic, 1))
    drain(client, limited)
    assert contents(client, topic) == [1]


@pytest.mark.slow
@only_postgres
def test_a_relay_refuses_to_miss_rows_behind_a_policy(client: Client, url: str, topic: str) -> None:
    """It would report an empty backlog."""
    execute(
        url,
        f"CREATE ROLE {topic} IN ROLE pg_read_all_data, pg_write_all_data",
        "ALTER TABLE tremula_outbox ENABLE ROW LEVEL SECURITY",
    )
    with pytest.raises(OutboxError, match="row-level security"):
        drain(client, f"{url}?role={topic}")
    with outbox.Table(f"{url}?role={topic}") as table:
        for method in (table.status, table.refused, table.retry):
            with pytest.raises(OutboxError, match="row-level security"):
                method()
    execute(url, "CREATE POLICY everything ON tremula_outbox USING (true)")
    drain(client, f"{url}?role={topic}")


def test_a_schema_and_a_role_stay_local(client: Client, pgbouncer_url: str, topic: str) -> None:
    """The URL is as Prisma writes it."""
    execute(pgbouncer_url, f"CREATE ROLE {topic}", f'CREATE SCHEMA "A%s" AUTHORIZATION {topic}')
    url = f"{pgbouncer_url}?schema=A%25s&pgbouncer=true&connection_limit=1&ssl=false&role={topic}"
    outbox.Table(url).create()
    execute(pgbouncer_url, """INSERT INTO "A%s".tremula_outbox (effect) VALUES ('invalid')""")
    drain(client, url)
    assert status(url).refused == 1
    assert query(pgbouncer_url, "SELECT user, current_schema") == [("postgres", "public")]


@pytest.mark.parametrize(
    ("given", "same"),
    [
        ("postgis://h/d?ssl=true", "postgresql://h/d?sslmode=require"),
        ("postgresql+asyncpg://h/d?ssl=verify-full", "postgres://h/d?sslmode=verify-full"),
        ("postgres://h/d?sslmode=verify-ca&ssl=1", "postgres://h/d?sslmode=verify-ca"),
        ("postgres://h/d?options=-c+a%3Db", "postgres://h/d?options=-c%20a=b"),
        ("mysql2://h/d?ssl-mode=VERIFY_IDENTITY&charset=utf8", "mysql://h/d?sslaccept=strict"),
        ("postgres:///d?host=a:1&host=b&host=[::1]:3", "postgres:///d?host=a,b,::1&port=1,,3"),
        ("spatialite:///a.db\n", "sqlite:///a.db"),
    ],
)
def test_urls_have_several_spellings(given: str, same: str) -> None:
    """If a URL has two TLS modes, the stronger one applies."""
    assert parse_url(given) == parse_url(same)


@pytest.mark.full
def test_mysql_uses_tls_as_the_url_says(mysql: Any, mysql_url: str) -> None:
    """The server has a certificate from its own CA, for another host name."""

    def cipher(options: str) -> str:
        return query(f"{mysql_url}?{options}", "SHOW STATUS LIKE 'Ssl_cipher'")[0][1]

    ca = f"ssl-ca={mysql.folder}/data/ca.pem"
    assert all(map(cipher, ("ssl_disabled=false", "ssl-mode=REQUIRED", "ssl=true", ca)))
    assert not any(map(cipher, ("ssl_disabled=true", "ssl-mode=DISABLED")))
    for options in ("ssl-mode=VERIFY_CA", f"{ca}&ssl_verify_identity=true"):
        with pytest.raises(OutboxError, match="certificate"):
            cipher(options)


@only_sqlite
def test_a_relay_names_the_setting_that_sqlite_needs(client: Client, url: str, caplog) -> None:
    """It cannot see how the application begins transactions."""
    drain(client, f"{url}?transaction_mode=IMMEDIATE")
    assert "IMMEDIATE" not in caplog.text
    drain(client, url)
    assert "BEGIN IMMEDIATE" in caplog.text
