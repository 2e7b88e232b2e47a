"""Clusters and SQL for the outbox's tests, which are blocking code."""

import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from anyio.from_thread import start_blocking_portal

from tests.harness.processes import RealCluster
from tremula import Client, ClientOptions, Effect, Event, open_client, outbox
from tremula.outbox.drivers import Database
from tremula.outbox.table import RefusedRow, RelayTable, Status
from tremula.outbox.term import RelayTerm

RELAY_GRANTS = ("keys.read:outbox/", "keys.write:outbox/", "leases.use")
only_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)
only_postgres = pytest.mark.parametrize("url", ["postgres"], indirect=True)
only_servers = pytest.mark.parametrize(
    "url", ["postgres", pytest.param("mysql", marks=pytest.mark.full)], indirect=True
)


@contextmanager
def running_cluster(folder: Path, names: Sequence[str], **options: Any) -> Iterator[RealCluster]:
    with (
        start_blocking_portal("trio") as portal,
        portal.wrap_async_context_manager(RealCluster(folder, names, **options)) as cluster,
    ):
        yield cluster


class Node:
    """A node that requires tokens."""

    def __init__(self, cluster: RealCluster) -> None:
        self.endpoint = str(cluster.endpoint("a"))
        with open_client(self.endpoint) as client:
            self.token = client.tokens.create("root", roles=["admin"])["token"]

    def client(self, token: Any = None) -> Client:
        return open_client(self.endpoint, options=ClientOptions(token=token or self.token))


@contextmanager
def transaction(url: str) -> Iterator[Any]:
    """Yield the driver's connection in a transaction, and commit it."""
    with closing(Database(url).connect()) as connection:
        connection.cursor().execute("BEGIN")
        yield connection
        connection.commit()


def execute(url: str, *statements: str) -> None:
    with transaction(url) as connection:
        for statement in statements:
            connection.cursor().execute(statement)


def sqlalchemy_url(url: str) -> str:
    return url.replace("mysql:", "mysql+pymysql:").replace("gresql:", "gresql+psycopg:")


def query(url: str, statement: str) -> list[Any]:
    with transaction(url) as connection, closing(connection.cursor()) as cursor:
        cursor.execute(statement)
        return list(cursor.fetchall())


def commit(url: str, *effects: Effect) -> None:
    with transaction(url) as connection:
        outbox.add(connection, *effects)


def drain(client: Client, url: str) -> None:
    outbox.Relay(client, url).run(once=True)


@contextmanager
def elected(client: Client, url: str) -> Iterator[tuple[RelayTable, RelayTerm]]:
    """Yield a term that the test advances request by request, and resign afterwards."""
    with RelayTable(url) as table:
        prefix = f"outbox/{table.name():016x}"
        with client.election(f"{prefix}/relay").campaign() as held:
            table.claim(table.name(), held.token)
            yield table, RelayTerm(client, table, held, prefix)


def crash_before_deleting(client: Client, url: str) -> None:
    with elected(client, url) as (_, term):
        assert next(term.deliver(threading.Event()))
    assert status(url).backlog


def status(url: str) -> Status:
    with outbox.Table(url) as table:
        return table.status()


def refused(url: str) -> list[RefusedRow]:
    with outbox.Table(url) as table:
        return table.refused()


def events(client: Client, topic: str) -> list[Event]:
    found, start, newest = [], 1, 1
    while start <= newest:
        page, start, newest = client.read_events(start, pattern=topic)
        found += page
    return found


def contents(client: Client, topic: str) -> list[Any]:
    return [event.content() for event in events(client, topic)]
