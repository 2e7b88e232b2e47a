"""A relay beside other people's locks, and with a server that has stopped responding."""

import os
import signal

import pytest

from tests.harness.outbox import (
    commit,
    contents,
    drain,
    only_postgres,
    only_servers,
    query,
    status,
    transaction,
)
from tests.harness.waiting import until_sync
from tremula import Client, outbox, publish
from tremula.outbox import drivers


@pytest.fixture(autouse=True)
def short_lock_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drivers, "LOCK_TIMEOUT_S", 1)


@pytest.mark.slow
@only_servers
def test_a_locked_row_arrives_once_and_holds_no_other(client: Client, url: str, topic: str) -> None:
    """Meanwhile both receipts are overwritten, and another relay takes over."""
    commit(url, publish(topic, 0), publish(topic, 1))
    with transaction(url) as editor:
        editor.cursor().execute("SELECT * FROM tremula_outbox WHERE id = 1 FOR UPDATE")
        with outbox.Relay(client, url):
            for number in range(2, 5):
                commit(url, publish(topic, number))
                until_sync(lambda: status(url).backlog == 1)
        with outbox.Relay(client, url) as relay:
            until_sync(lambda: relay.is_active)
            editor.rollback()
            until_sync(lambda: status(url).backlog == 0)
    assert contents(client, topic) == [*range(5)]


@only_postgres
def test_a_locked_table_is_reported(client: Client, url: str) -> None:
    """A migration may hold such a lock."""
    with transaction(url) as migration:
        migration.execute("LOCK tremula_outbox")
        with pytest.raises(outbox.OutboxError, match="end the transaction"):
            drain(client, url)


@only_postgres
@pytest.mark.slow
def test_a_relay_leaves_a_frozen_session(client: Client, url: str, topic: str, caplog) -> None:
    """The session's kernel still acknowledges every packet."""
    with outbox.Relay(client, f"{url}?read_timeout=3&application_name={topic}") as relay:
        until_sync(lambda: relay.is_active)
        sessions = f"SELECT pid FROM pg_stat_activity WHERE application_name = '{topic}'"
        (pid,) = query(url, f"{sessions} ORDER BY backend_start")[-1]
        os.kill(pid, signal.SIGSTOP)
        try:
            until_sync(lambda: "no response for 3 s" in caplog.text)
        finally:
            os.kill(pid, signal.SIGCONT)
        commit(url, publish(topic, 1))
        until_sync(lambda: contents(client, topic) == [1])
