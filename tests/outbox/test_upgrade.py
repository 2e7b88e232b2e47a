"""The tables, rows and receipts that release 0.4.0 writes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.databases import Postgres
from tests.outbox.support import Node, contents, drain, execute, sqlalchemy_url, transaction
from tests.real.previous_release import previous_release
from tremula import Client, outbox

pytestmark = pytest.mark.slow
CRASH_BEFORE_DELETING = """
import sys, threading, tremula
from tremula import outbox

assert not hasattr(outbox.Relay, "adopt")
url, topic = sys.argv[1:]
outbox.Table(url).create()
connection = outbox.drivers.Database(url).connect()
outbox.inbox.record(connection, "mail/7")
outbox.publish(connection, topic, "delivered")
with tremula.open_client() as client, outbox.table.RelayTable(url) as table:
    prefix = f"outbox/{table.name():016x}"
    with client.election(f"{prefix}/relay").campaign() as held:
        table.claim(table.name(), held.token)
        assert next(outbox.term.Term(client, table, held, prefix).deliver(threading.Event()))
outbox.publish(connection, topic, "waiting")
"""


def use_release(node: Node, url: str, topic: str, folder: Path) -> None:
    variables = previous_release(folder / "release", 11)
    variables |= {"TREMULA_ENDPOINTS": node.endpoint, "TREMULA_TOKEN": node.token}
    command = [sys.executable, "-c", CRASH_BEFORE_DELETING, url, topic]
    subprocess.run(command, env={**os.environ, **variables}, check=True)


def test_old_tables_need_no_migration(
    node: Node, client: Client, url: str, topic, tmp_path
) -> None:
    """Nothing is lost or repeated."""
    execute(url, *outbox.drop_schema(url.partition(":")[0]))
    use_release(node, url, topic, tmp_path)
    drain(client, url)
    assert contents(client, topic) == ["delivered", "waiting"]
    with transaction(url) as connection:
        assert not outbox.inbox.record(connection, "mail/7")


@pytest.mark.usefixtures("postgres")
def test_create_enables_two_phase_commits(node: Node, client: Client, topic: str, tmp_path) -> None:
    """It updates the old trigger beside an open transaction."""
    from sqlalchemy import NullPool, create_engine
    from sqlalchemy.orm import Session

    with Postgres(flags=["--max_prepared_transactions=2"]) as server:
        url = server.create_database()
        use_release(node, url, topic, tmp_path)
        session = Session(create_engine(sqlalchemy_url(url), poolclass=NullPool), twophase=True)
        with pytest.raises(outbox.OutboxError, match="outbox init"), session.begin():
            outbox.publish(session, topic, "refused")
        with transaction(url) as connection:
            outbox.publish(connection, topic, "open")
            outbox.Table(url).create()
        with session.begin():
            outbox.publish(session, topic, "prepared")
        drain(client, url)
    assert contents(client, topic) == ["delivered", "waiting", "open", "prepared"]
