"""Tests for recovering a new cluster from a copy of one node's data directory."""

import shutil
from pathlib import Path

import pytest

from cluster.core.machine import operations, state
from cluster.core.machine.machine import Machine
from cluster.core.raft.log import LogEntry
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage.datadir import DataDir, DataDirError
from cluster.core.storage.recovery import RecoveryPlan, preview, recover
from cluster.core.storage.storage import Storage
from pubsub import log as event_log
from tests.cluster.core.storage.interruption import interrupt
from tests.harness.entries import put
from tests.hooks.webhooks.stored_webhook import arguments
from tests.pubsub.floors import floor_min

FOUNDERS = [[name, f"uid-{name}", f"{name}:1", "voter"] for name in "abc"]
KEYS = 9
APPLIED = 5
PLAN = RecoveryPlan("a:1", "new", 0)


def entry(index: int) -> LogEntry:
    body = operations.seal([put(f"k{index}", b"v")], 1_000_000, 1_000)
    return LogEntry(bytes([operations.REGULAR]) + body, index, 1)


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    """Return the data directory of one of three members, with part of its log not yet applied."""
    directory = DataDir.open(tmp_path / "data", "a", lambda: "uid-a")
    directory.join("old", FOUNDERS)
    storage = Storage(directory, lambda applied: None, 0)
    log = SqliteLog.open(directory.log_path)
    for index in range(2, 2 + KEYS):
        log.append(entry(index))
        if index < 2 + APPLIED:
            storage.apply(*reordered(entry(index)))
    log.set_term(3, "b")
    log.commit()
    log.close()
    storage.close()
    directory.close()
    return tmp_path / "data"


def reordered(one: LogEntry) -> tuple[int, int, bytes]:
    return one.index, one.term, one.command


def test_the_event_of_a_recovery_wakes_a_sleeping_webhook(copy: Path) -> None:
    """That event is appended without a log entry."""
    directory = DataDir.open_copy(copy, "a")
    log = SqliteLog.open(directory.log_path)
    added = operations.pack(0, 0, "webhook.add", arguments(pattern="hooks.audit.changed"))
    body = bytes([operations.REGULAR]) + operations.seal([added], 1_000_000, 1_000)
    log.append(LogEntry(body, 2 + KEYS, 1))
    log.commit()
    log.close()
    recovered = recover(directory, PLAN)
    with state.connected(directory.state_path) as connection:
        floor = floor_min(connection)
    directory.close()
    assert floor is not None
    assert floor <= recovered.source.revision + recovered.margin


def test_recovery_applies_the_whole_log(copy: Path) -> None:
    """Recovery applies the whole log, which may hold acknowledged writes, and removes the other
    members with the usual events."""
    directory = DataDir.open_copy(copy, "a")
    assert preview(directory).others == ["b", "c"]
    recover(directory, RecoveryPlan("10.0.0.9:7471", "new-0", 0))
    directory.close()

    reopened = DataDir.open(copy, "a", lambda: "uid")
    assert reopened.lost_data is None
    assert reopened.identity.cluster_id not in (None, "old")
    log = SqliteLog.open(reopened.log_path)
    storage = Storage(reopened, lambda applied: None, log.first.index)
    machine = storage.machine
    assert all(machine.get(f"k{index}") is not None for index in range(2, 2 + KEYS))
    assert machine.members == [["a", "new-0", "10.0.0.9:7471", "voter"]]
    assert (log.first.index, log.term, log.voted_for) == (machine.applied_index, 4, None)
    topics = [event.topic for event in event_log.read(machine.connection, 1, 100, 1 << 20)]
    assert topics.count("hooks.cluster.node_removed") == 2
    storage.close()
    log.close()
    reopened.close()


def test_recovery_preserves_the_clocks(copy: Path) -> None:
    """Recovery keeps both clocks and any wall clock correction, so no duration ends early."""
    corrected = operations.pack(0, 0, "clock.correct", [7_200_000], "system", None)
    body = operations.seal([corrected], 1_000_000, 1_000)
    directory = DataDir.open_copy(copy, "a")
    log = SqliteLog.open(directory.log_path)
    log.append(LogEntry(bytes([operations.REGULAR]) + body, log.last.index + 1, 3))
    log.commit()
    log.close()
    assert recover(directory, PLAN).source.wall_ms == 1_000_000 + 7_200_000
    connection = state.open_state(directory.state_path)
    machine = Machine(connection)
    assert (machine.steady_ms, machine.wall_ms) == (1_000_000, 1_000_000 + 7_200_000)
    connection.close()
    directory.close()


def test_each_recovery_gets_a_new_cluster_id(copy: Path, tmp_path: Path) -> None:
    """Recovering the same copy twice creates two clusters with different ids."""
    shutil.copytree(copy, tmp_path / "other")
    cluster_ids = []
    for path in (copy, tmp_path / "other"):
        directory = DataDir.open_copy(path, "a")
        recover(directory, PLAN._replace(uid=path.name))
        cluster_ids.append(directory.identity.cluster_id)
        directory.close()
    assert len({*cluster_ids, "old"}) == 3


def test_interrupted_recovery_can_be_repeated(copy: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An interrupted recovery keeps the node from starting until it is run again."""
    directory = DataDir.open_copy(copy, "a")
    with monkeypatch.context() as patch:
        patch.setattr(DataDir, "form_cluster", interrupt)
        with pytest.raises(KeyboardInterrupt):
            recover(directory, PLAN)
    with pytest.raises(Exception, match="it belongs to cluster"):
        Storage(directory, lambda applied: None, 0)
    recover(directory, PLAN)
    connection = state.open_state(directory.state_path)
    assert Machine(connection).cluster_id == directory.identity.cluster_id
    connection.close()
    directory.close()


def test_unusable_directory_is_refused(copy: Path, tmp_path: Path) -> None:
    """Recovery refuses an unrelated folder, another node's directory, one in use and an incomplete
    one."""
    with pytest.raises(DataDirError, match="is not the data directory of a node"):
        DataDir.open_copy(tmp_path, "a")
    with pytest.raises(DataDirError, match="belongs to node 'a'"):
        DataDir.open_copy(copy, "b")
    directory = DataDir.open_copy(copy, "a")
    with pytest.raises(DataDirError, match="in use by another process"):
        DataDir.open_copy(copy, "a")
    directory.state_path.unlink()
    with pytest.raises(DataDirError, match=r"state\.db is missing"):
        recover(directory, PLAN)
    directory.close()
