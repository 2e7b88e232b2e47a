"""The tables, rows and receipts that releases 0.4 and 0.5 write."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

import pytest
from anyio.from_thread import start_blocking_portal

from tests.harness.outbox import contents, drain, execute, sqlalchemy_url, transaction
from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tests.harness.servers.databases import Postgres
from tests.upgrades.releases import restart
from tremula import Client, open_client, outbox
from tremula.values.typed_json import decode

pytestmark = pytest.mark.slow
CRASH_IN_0_4 = """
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
CRASH_IN_0_5 = """
import datetime, sys, threading, tremula, zoneinfo
from tremula import outbox
from tremula.outbox.identity import Identity

assert tremula.__version__.startswith("0.5")
url, topic = sys.argv[1:]

@tremula.job(topic)
def remind(job: tremula.JobContext, at: datetime.datetime) -> None: ...

outbox.Table(url).create()
connection = outbox.drivers.Database(url).connect()
outbox.publish(connection, topic, "delivered")
with tremula.open_client() as client, outbox.table.RelayTable(url) as table:
    identity = Identity(client, table)
    with identity.election.campaign() as held:
        identity.confirm(held)
        assert next(identity.begin_term(held).deliver(threading.Event()))
outbox.publish(connection, topic, "waiting")
outbox.put(connection, topic, bytes([255]))
at = datetime.datetime(2027, 1, 1, tzinfo=zoneinfo.ZoneInfo("Europe/Paris"))
outbox.add(connection, tremula.submit(remind.using(tenant="acme", rate="10/1m"), at))
"""
PROGRAMS = {11: CRASH_IN_0_4, 12: CRASH_IN_0_5}


@contextmanager
def after_release(url: str, topic: str, folder: Path, version: int = 11) -> Iterator[Client]:
    """Run a release's node and program, stop them, and yield a client of our node on that data."""
    release = previous_release(folder / "release", version)
    cluster = RealCluster(folder / "cluster", ["a"], environment=release)
    with start_blocking_portal("trio") as portal, portal.wrap_async_context_manager(cluster):
        endpoint = str(cluster.endpoint("a"))
        command = [sys.executable, "-c", PROGRAMS[version], url, topic]
        variables = {**os.environ, **release, "TREMULA_ENDPOINTS": endpoint}
        subprocess.run(command, env=variables, check=True)
        portal.call(restart, cluster, "a", {})
        with open_client(endpoint) as client:
            yield client


def test_old_tables_need_no_migration(url: str, topic: str, tmp_path: Path) -> None:
    """Nothing is lost or repeated."""
    execute(url, *outbox.drop_schema(url.partition(":")[0]))
    with after_release(url, topic, tmp_path) as client:
        drain(client, url)
        assert contents(client, topic) == ["delivered", "waiting"]
    with transaction(url) as connection:
        assert not outbox.inbox.record(connection, "mail/7")


def test_rows_of_0_5_are_delivered(url: str, topic: str, tmp_path: Path) -> None:
    """Its receipts and its record of the database hold, and a job keeps its options and zone."""
    execute(url, *outbox.drop_schema(url.partition(":")[0]))
    with after_release(url, topic, tmp_path, version=12) as client:
        drain(client, url)
        assert contents(client, topic) == ["delivered", "waiting"]
        assert client.get(topic).value == b"\xff"
        [listed] = client.queue(topic).list(tenant="acme")
        payload = client.request("job.show", [topic, listed["id"]])["payload"]
    assert decode(json.loads(payload)["at"], datetime).tzinfo.key == "Europe/Paris"


@pytest.mark.usefixtures("postgres")
def test_create_enables_two_phase_commits(topic: str, tmp_path: Path) -> None:
    """It updates the old trigger beside an open transaction."""
    from sqlalchemy import NullPool, create_engine
    from sqlalchemy.orm import Session

    with (
        Postgres(flags=["--max_prepared_transactions=2"]) as server,
        after_release(url := server.create_database(), topic, tmp_path) as client,
    ):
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
