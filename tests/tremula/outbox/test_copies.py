"""Copies, moves and failovers of a database."""

import json
import shutil
import subprocess
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from typer.testing import CliRunner

from cluster.cli.app import app
from tests.harness.outbox import (
    Node,
    commit,
    contents,
    crash_before_deleting,
    drain,
    only_sqlite,
    query,
    status,
)
from tests.harness.ports import HOST
from tests.harness.servers.databases import MySQL, Postgres, PostgresReplica, Server
from tests.harness.waiting import until_sync
from tremula import Client, outbox, publish
from tremula.outbox import OutboxError
from tremula.outbox.drivers import Database


def dump_into(server: Server, url: str) -> str:
    target = server.create_database()
    program = server.executable.with_name
    if isinstance(server, Postgres):
        dump, load = [program("pg_dump"), url], [program("psql"), "-q", target]
    else:
        dump, load = (
            [program(name), "--no-defaults", "-uroot", f"-h{HOST}", f"-P{at.port}", at.path[1:]]
            for name, at in (("mysqldump", urlsplit(url)), ("mysql", urlsplit(target)))
        )
    subprocess.run(load, input=subprocess.check_output(dump), check=True)
    return target


@pytest.fixture
def copy(request: pytest.FixtureRequest, url: str, tmp_path: Path) -> Callable[[], str]:
    if url.startswith("sqlite"):
        return lambda: f"sqlite:///{shutil.copy(tmp_path / 'app.db', tmp_path / 'copy.db')}"
    server = request.getfixturevalue("mysql" if url.startswith("mysql") else "postgres")
    return lambda: dump_into(server, url)


@pytest.mark.slow
def test_a_copy_becomes_a_new_database(node: Node, client: Client, url: str, copy, topic) -> None:
    """Only the original delivers the copied row. Repeating the command changes nothing."""
    drain(client, url)
    commit(url, publish(topic, "copied"))
    staging = copy()
    with pytest.raises(OutboxError, match="outbox adopt new"):
        drain(client, staging)
    variables = {"TREMULA_ENDPOINTS": node.endpoint, "TREMULA_TOKEN": node.token}
    with outbox.Relay(client, url) as production:
        until_sync(lambda: production.delivered)
        for is_first in (True, False):
            words = ["outbox", "adopt", "new", "--database", staging, "--json"]
            result = CliRunner().invoke(app, words, env=variables)
            assert json.loads(result.stdout) == {"adopted": is_first}
            commit(staging, publish(topic, "staging"))
        drain(client, staging)
    assert contents(client, topic) == ["copied", "staging", "staging"]
    assert status(staging).refused == 1


@pytest.mark.slow
def test_a_copy_from_before_the_first_relay_is_refused(
    client: Client, url: str, copy, topic
) -> None:
    """Neither database has a name yet, and the copy has a row of its own."""
    commit(url, publish(topic, "copied"))
    assert not query(url, "SELECT name FROM tremula_outbox_relay")
    staging = copy()
    commit(staging, publish(topic, "staging"))
    drain(client, url)
    with pytest.raises(OutboxError, match="outbox adopt new"):
        drain(client, staging)
    assert contents(client, topic) == ["copied"]


@pytest.mark.slow
def test_a_move_keeps_the_receipts(client: Client, url: str, copy, topic: str) -> None:
    """A forgotten relay of the original cannot repeat the rows."""
    drain(client, url)
    commit(url, publish(topic, "delivered"))
    crash_before_deleting(client, url)
    commit(url, publish(topic, "waiting"))
    moved = copy()
    assert outbox.Relay(client, moved).adopt("move")
    drain(client, moved)
    with pytest.raises(OutboxError, match="is a copy"):
        drain(client, url)
    assert contents(client, topic) == ["delivered", "waiting"]


@only_sqlite
def test_a_relay_notices_that_its_file_was_replaced(client: Client, url: str, copy, caplog) -> None:
    """Its connection still reads the old file."""
    with outbox.Relay(client, url) as relay:
        until_sync(lambda: relay.is_active)
        Database(copy()).path.replace(Database(url).path)
        until_sync(lambda: "is a copy" in caplog.text)
        assert not relay.is_active


@pytest.mark.slow
@pytest.mark.usefixtures("postgres")
def test_a_failover_needs_no_operator(client: Client, topic: str, monkeypatch, caplog) -> None:
    """But a replica that is promoted beside a working primary is a copy."""
    monkeypatch.setattr("tremula.outbox.relay.ELSEWHERE_S", 0)
    with Postgres() as primary:
        url = primary.create_database()
        outbox.Table(url).create()
        with outbox.Relay(client, url) as relay, PostgresReplica(primary) as snapshot:
            until_sync(lambda: relay.is_active)
            staging = url.replace(str(primary.port), str(snapshot.port))
            snapshot.promote()
            with outbox.Relay(client, staging):
                until_sync(lambda: "relays another database" in caplog.text)
                monkeypatch.setattr("tremula.outbox.relay.COPY_AFTER_S", 0)
                until_sync(lambda: "is a copy of" in caplog.text)
            assert outbox.Relay(client, staging).adopt("new")
            drain(client, staging)
        commit(url, publish(topic, "delivered"))
        crash_before_deleting(client, url)
        commit(url, publish(topic, "waiting"))
        with PostgresReplica(primary) as replica:
            url = url.replace(str(primary.port), str(replica.port))
            with outbox.Relay(client, url) as relay:
                until_sync(lambda: "read-only" in caplog.text)
                primary.stop()
                replica.promote()
                until_sync(lambda: relay.delivered)
    assert contents(client, topic) == ["delivered", "waiting"]


@pytest.mark.full
@pytest.mark.usefixtures("mysql")
def test_mysql_tells_a_replica_from_a_dump(client: Client, topic: str) -> None:
    """Both have the database's name on another server, and there are no GTIDs."""
    with MySQL(flags=["--log-bin", "--server-id=2", "--gtid-mode=OFF"]) as primary:
        url = primary.create_database()
        outbox.Table(url).create()
        drain(client, url)
        commit(url, publish(topic, 1))
        with MySQL() as staging, pytest.raises(OutboxError, match="is a copy"):
            drain(client, dump_into(staging, url))
        with MySQL(flags=["--gtid-mode=OFF"]) as replica:
            root = f"{replica.url_prefix}@{HOST}:{replica.port}"
            with closing(Database(root).connect()) as connection:
                connection.query(
                    f"CHANGE REPLICATION SOURCE TO SOURCE_HOST = '{HOST}',"
                    f" SOURCE_PORT = {primary.port}, SOURCE_USER = 'root'"
                )
                connection.query("START REPLICA")
            file, position, *_ = query(url, "SHOW BINARY LOGS")[-1]
            query(root, f"SELECT source_pos_wait('{file}', {position}, 50)")
            primary.stop()
            drain(client, url.replace(str(primary.port), str(replica.port)))
    assert contents(client, topic) == [1]
