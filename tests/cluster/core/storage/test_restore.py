"""Restore a backup into a data directory: what comes back, and what is never reused."""

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from cluster.cli.app import app
from cluster.core.machine import operations, state
from cluster.core.storage import recovery
from cluster.core.storage.datadir import RESTORING, DataDir, DataDirError
from cluster.core.storage.recovery import EPOCH_MS, RecoveryPlan
from cluster.features.backup.archive import ArchiveWriter, Manifest, new_compressor
from hooks.vetoes import state as veto_state
from pubsub import group_reads, history
from pubsub.group_state.group_settings import protected_floors
from pubsub.index.backlog import backlog
from tests.harness.entries import Driver
from tremula.limits.events import BACKLOG_COUNTED_MAX
from tremula.values.rejection import Rejection

NOW_MS = EPOCH_MS + 10**10
MANIFEST = Manifest(
    cluster_id="old", cluster_name="prod", node="a", version="1", created_ms=0, revision=0,
    applied_index=0, entry_version=operations.VERSION, state_bytes=0,
)  # fmt: skip


@pytest.fixture
def source(tmp_path: Path) -> Driver:
    """Return the state of a cluster in which one identifier of each kind was issued."""
    driver = Driver(tmp_path / "source.db")
    driver.wall_ms = NOW_MS - 60_000
    driver.connection.execute("UPDATE meta SET cluster_id = 'old'")
    driver.membership("added_voter", "a", "a:1", [["a", "uid", "a:1", "voter"]])
    issue_identifiers(driver, "early")
    return driver


def issue_identifiers(driver: Driver, name: str) -> dict[str, int]:
    """Return a new identifier of each kind."""
    driver.do("group.define", name, "t", 1, "earliest", 0)
    driver.do("group.join", name, "member", 10_000)
    driver.do("group.seek", "early", "earliest")
    found = {
        "revision": driver.do("put", name, b"v"),
        "session": driver.do("session.open"),
        "lease": driver.do("lease.grant", 10_000),
        "lock": driver.do("lock.acquire", f"{name}/1{len(name)}", b"", 10_000, {"kind": "lock"})[0],
        "delayed": driver.do("publish_later", "t", None, b"", None, None, None, 1_000),
        "replay": driver.do("replay.start", "early", 1, 1),
        "old group": group_reads.assignments(driver.connection, "member")[0].token,
        "new group": group_reads.assignments(driver.connection, "member")[-1].token,
    }
    assert all(type(each) is int for each in found.values()), found
    return found


def snapshot(driver: Driver, path: Path) -> Path:
    state.backup(driver.connection, path)
    return path


def restored(file: Path, path: Path, now_ms: int = NOW_MS, **options: Any) -> Driver:
    """Restore a snapshot as node z, and return its state."""
    with DataDir.restoring(path, "z") as directory:
        shutil.copy(file, directory.state_path)
        recovery.restore(directory, RecoveryPlan("z:1", path.name, now_ms, **options))
    return Driver(directory.state_path)


def test_no_identifier_is_issued_twice(source: Driver, tmp_path: Path) -> None:
    """Each restore exceeds the lost history and earlier restores, also those of a newer backup."""
    old = snapshot(source, tmp_path / "old.db")
    issued = [issue_identifiers(source, "late")]
    newer = snapshot(source, tmp_path / "newer.db")
    for number, file in enumerate((old, old, newer, old)):
        driver = restored(file, tmp_path / f"data-{number}", NOW_MS + number * 1_000)
        driver.wall_ms = NOW_MS + number * 1_000
        issued.append(issue_identifiers(driver, "latest" if file is newer else "late"))
    for kind in issued[0]:
        values = [each[kind] for each in issued]
        assert values == sorted(set(values)), kind


def test_a_margin_is_exact_and_the_data_stays(source: Driver, tmp_path: Path) -> None:
    """The first new event is the audit event of the restore."""
    driver = restored(snapshot(source, tmp_path / "s.db"), tmp_path / "data", margin=500)
    before, after = source.log(), driver.log()
    assert after[: len(before)] == before
    first = after[len(before)]
    assert (first.revision, first.data) == (len(before) + 501, ("z", "backup.restore", "old"))
    assert [row[0] for row in driver.machine.members] == ["z"]
    for table in ("kv", "leases", "lock_contenders", "delayed_events", "replays", "sessions"):
        assert driver.rows()[table] == source.rows()[table] != []


def test_the_key_history_restarts_after_the_gap(source: Driver, tmp_path: Path) -> None:
    """etcd's clients keep their keys' revisions, and their watches learn that they missed some."""
    source.do("etcd.declare", "a", "http://a:2379")
    shared, *_ = source.do("etcd.txn", [], [["put", key, b"", 0, False] for key in (b"x", b"y")])
    driver = restored(snapshot(source, tmp_path / "copy.db"), tmp_path / "data")
    driver.do("etcd.declare", "z", "http://z:2379")
    (result,) = driver.do("etcd.txn", [], [["range", b"y", b"", None]])[3]
    assert result[1] == [[b"y", b"", shared, shared, 1, 0]]
    assert driver.do("etcd.compact", shared + 1_000).code == "revision_compacted"


def test_a_member_of_the_old_cluster_is_fenced(source: Driver, tmp_path: Path) -> None:
    """Its checkpoint would otherwise complete events whose effects were lost."""
    (held,) = group_reads.assignments(source.connection, "member")
    driver = restored(snapshot(source, tmp_path / "s.db"), tmp_path / "data")
    partitions = [[0, held.token, 2, [], False, 0, []]]
    assert not isinstance(
        source.do("group.checkpoint", "early", "member", partitions, []), Rejection
    )
    assert driver.do("group.checkpoint", "early", "member", partitions, []).code == "fenced"


def test_an_estimated_lag_does_not_count_the_gap(source: Driver, tmp_path: Path) -> None:
    """Without an index, events beyond the scanned ones all count as pending."""
    for _ in range(BACKLOG_COUNTED_MAX // 1_000 + 2):
        source.do("publish_batch", [["t", None, b""]] * 1_000)
    driver = restored(snapshot(source, tmp_path / "s.db"), tmp_path / "data")
    lag = backlog(driver.connection, [], "early", "t", 0).events
    assert BACKLOG_COUNTED_MAX < lag < source.machine.revision + 10


def test_retention_waits_for_the_handlers_of_removed_nodes(source: Driver, tmp_path: Path) -> None:
    """Under a new node name, no member has the handler until that node has started."""
    source.connection.execute(
        "INSERT INTO hooks VALUES('h', 1, x'80', 'cluster', 1, NULL, 0, 1);"
        "INSERT INTO hook_nodes VALUES('a', 'h', x'80', NULL)"
    )
    source.do("group.define", "hook.h", "t", 1, "earliest", 0)
    driver = restored(snapshot(source, tmp_path / "s.db"), tmp_path / "data")
    assert [row[0] for row in protected_floors(driver.connection)] == ["early", "hook.h"]


def test_a_new_name_inherits_from_a_single_node(source: Driver, tmp_path: Path) -> None:
    """The group of a handler with node scope keeps its position, and a rule stays disabled."""
    rule = {"name": "totals", "operations": ["put"], "require": "json.total > 0"}
    source.do("veto.declare", "a", [rule])
    source.do("veto.disable", "totals")
    source.do("group.define", "hook.h@a", "t", 1, "latest", 0)
    driver = restored(snapshot(source, tmp_path / "s.db"), tmp_path / "data")
    assert group_reads.names(driver.connection) == ["early", "hook.h@z"]
    driver.do("veto.declare", "z", [rule])
    assert [shown.enabled for shown in veto_state.listing(driver.connection)] == [False]
    driver.do("veto.declare", "z", [])
    assert veto_state.listing(driver.connection) == []


def test_a_pause_lasts_until_it_is_resumed(source: Driver, tmp_path: Path) -> None:
    """A backup of a paused cluster is restored paused. Resuming is audited once."""
    paused = restored(snapshot(source, tmp_path / "1.db"), tmp_path / "one", paused=True)
    driver = restored(snapshot(paused, tmp_path / "2.db"), tmp_path / "two")
    assert history.is_paused(driver.connection)
    assert [driver.do("backup.resume", actor="anna") for _ in range(2)] == [True, False]
    assert not history.is_paused(driver.connection)
    assert driver.audit_changes()[-1] == ("anna", "backup.resume", None)


class Command:
    """Runs `cluster backup restore` for a node whose data directory is `data`."""

    def __init__(self, source: Driver, folder: Path) -> None:
        self.data, self._config = folder / "var" / "data", folder / "node.toml"
        self._config.write_text(
            f'[node]\nname = "z"\ndata_dir = "{self.data}"\n'
            '[cluster]\npeers = [{ name = "z", address = "127.0.0.1:7471" }]\n'
        )
        data, compressor = snapshot(source, folder / "snapshot.db").read_bytes(), new_compressor()
        with (folder / "backup").open("wb") as file:
            writer = ArchiveWriter(file.write, replace(MANIFEST, state_bytes=len(data)), None)
            writer.write(compressor.compress(data) + compressor.flush())
            writer.finish()
        self.backup = (folder / "backup").read_bytes()

    def run(self, backup: bytes, exit_code: int) -> str:
        arguments = ["backup", "restore", "-", "--config", str(self._config)]
        result = CliRunner().invoke(app, arguments, input=backup, catch_exceptions=False)
        assert result.exit_code == exit_code, result.output
        return result.output


def test_a_damaged_backup_changes_nothing(source: Driver, tmp_path: Path) -> None:
    """Not even the data directory is created."""
    command = Command(source, tmp_path)
    whole = command.backup
    for damaged in (whole[:-1], whole[: len(whole) // 2], whole[:-1] + bytes([whole[-1] ^ 1])):
        assert "truncated or corrupt" in command.run(damaged, 1)
        assert not command.data.parent.exists()
    assert "valid again" in command.run(whole, 0)


def test_a_backup_of_a_newer_release_changes_nothing(source: Driver, tmp_path: Path) -> None:
    """The error says what to do."""
    state.store_entry_version(source.connection, operations.VERSION + 1)
    command = Command(source, tmp_path)
    command.data.mkdir(parents=True)
    assert "upgrade" in command.run(command.backup, 1)
    assert list(command.data.iterdir()) == []


def test_a_directory_in_use_or_with_files_is_refused(source: Driver, tmp_path: Path) -> None:
    """A mount point's lost+found does not count."""
    command = Command(source, tmp_path)
    (command.data / "lost+found").mkdir(parents=True)
    command.run(command.backup, 0)
    directory = DataDir.open(command.data, "z", lambda: "unused")
    assert directory.lost_data is None
    assert "in use by another process" in command.run(command.backup, 1)
    directory.close()
    before = {each: each.read_bytes() for each in command.data.glob("*.*")}
    assert "is not empty" in command.run(command.backup, 1)
    assert {each: each.read_bytes() for each in command.data.glob("*.*")} == before


def test_a_killed_restore_is_run_again(source: Driver, tmp_path: Path) -> None:
    """Until then no node starts on the directory, where it would form an empty cluster."""
    command = Command(source, tmp_path)
    command.data.mkdir(parents=True)
    for name in (RESTORING, "state.db", "state.db-wal", "raft.db", "identity.json"):
        (command.data / name).write_text("half")
    command.run(command.backup[:-1], 1)
    with pytest.raises(DataDirError, match="was interrupted"):
        DataDir.open(command.data, "z", lambda: "uid")
    command.run(command.backup, 0)
    DataDir.open(command.data, "z", lambda: "uid").close()


def test_dropped_dead_letters_are_reported(source: Driver, tmp_path: Path) -> None:
    """Those of the restored node and of the whole cluster are kept."""
    members = [["a", "uid", "a:1", "voter"], ["z", "other", "z:1", "voter"]]
    source.membership("added_voter", "z", "z:1", members)
    for group in ("hook.h@a", "hook.h@z"):
        source.do("group.define", group, "t", 1, "latest", 0)
    source.connection.execute(
        "INSERT INTO dead_letters SELECT id, 1, 0, 1, 0, '' FROM consumer_groups"
    )
    command = Command(source, tmp_path)
    output = command.run(command.backup, 0)
    assert "dead letters of hook.h@a (1)" in output
    assert output.count("dead letters of") == 1
