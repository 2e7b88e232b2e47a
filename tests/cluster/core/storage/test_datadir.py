"""Tests for the data directory: its identity, and detection of data loss and corruption."""

import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from cluster.core.machine import state
from cluster.core.machine.machine import Machine
from cluster.core.raft.log import LogEntry
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage.datadir import IDENTITY, MARK, DataDir, DataDirError, Marker

FOUNDERS = [["a", "uid-1", "a:1", "voter"]]
ENTRIES = 9


class Directories:
    """Opens the same directory repeatedly, as successive processes would."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._uids = 0
        self._open: DataDir | None = None

    def __call__(self, node: str = "a") -> DataDir:
        self.close()
        self._open = DataDir.open(self.path, node, self._new_uid)
        return self._open

    def close(self) -> None:
        if self._open is not None:
            self._open.close()
            self._open = None

    def _new_uid(self) -> str:
        self._uids += 1
        return f"uid-{self._uids}"


@pytest.fixture
def open_again(tmp_path: Path) -> Iterator[Directories]:
    directories = Directories(tmp_path / "data")
    yield directories
    directories.close()


@pytest.fixture
def member(open_again: Directories) -> Directories:
    """Return the directory of a member that has run, with a log, a matching marker and a state."""
    directory = open_again()
    directory.join("cluster", FOUNDERS)
    log = SqliteLog.open(directory.log_path)
    machine = Machine(state.open_state(directory.state_path))
    for index in range(2, ENTRIES + 1):
        log.append(LogEntry(b"\x01", index, 2))
        machine.apply(index, 2, b"\x01")
    log.set_term(2, "a")
    log.commit()
    marker = directory.marker()
    marker.write(log.term, log.persisted_index)
    marker.close()
    log.close()
    machine.commit()
    machine.connection.close()
    open_again.close()
    return open_again


def change_log(path: Path, change: Callable[[SqliteLog], None]) -> None:
    log = SqliteLog.open(path / "raft.db")
    change(log)
    log.commit()
    log.close()


def test_a_new_directory_gets_a_uid_once(open_again: Directories) -> None:
    """A new directory gets a uid that survives restarts, and belongs to no cluster yet."""
    first = open_again()
    assert first.identity.uid == "uid-1"
    assert first.identity.cluster_id is None
    assert not first.identity.applicant
    assert open_again().identity == first.identity


def test_wiped_directory_gets_a_new_uid(open_again: Directories) -> None:
    """A wiped directory gets a new uid, although the node name is the same."""
    open_again()
    open_again.close()
    shutil.rmtree(open_again.path)
    assert open_again().identity.uid == "uid-2"


def test_a_directory_is_used_by_one_process(open_again: Directories) -> None:
    """Opening a directory that is in use fails and does not disturb its current user."""
    first = open_again()
    with pytest.raises(DataDirError, match="in use by another process"):
        DataDir.open(first.path, "a", lambda: "uid")
    first.join("cluster", FOUNDERS)


def test_a_directory_belongs_to_one_node(open_again: Directories) -> None:
    """A directory rejects another node's name, so swapped configurations cannot swap identities."""
    open_again()
    with pytest.raises(DataDirError, match="belongs to node 'a', this node is 'b'"):
        open_again("b")
    assert open_again().identity.uid == "uid-1"


def test_unusable_path_is_reported(tmp_path: Path) -> None:
    """Opening fails with a clear error if the path is a regular file."""
    (tmp_path / "data").write_text("")
    with pytest.raises(DataDirError, match="cannot use the data directory"):
        DataDir.open(tmp_path / "data", "a", lambda: "uid")


def test_member_data_survives_a_restart(member: Directories) -> None:
    """A member's cluster id, initial members and log survive a restart."""
    directory = member()
    assert directory.lost_data is None
    assert directory.identity == ("a", "uid-1", "cluster", FOUNDERS, False)
    log = SqliteLog.open(directory.log_path)
    assert (log.last.index, log.term, log.voted_for) == (ENTRIES, 2, "a")
    log.close()


def test_interrupted_join_starts_over(open_again: Directories) -> None:
    """If the node never joined a cluster, leftover files are deleted and the uid is kept."""
    directory = open_again()
    SqliteLog.create(directory.log_path)
    assert open_again().identity.uid == "uid-1"
    assert not (open_again.path / "raft.db").exists()


# --- data loss ---


def forget_log(path: Path) -> None:
    (path / "raft.db").unlink()


def forget_entries(path: Path) -> None:
    change_log(path, lambda log: log.truncate(ENTRIES - 2))


def forget_entries_and_follow(path: Path) -> None:
    forget_entries(path)
    change_log(path, lambda log: log.set_term(3, None))


def forget_term(path: Path) -> None:
    forget_log(path)
    SqliteLog.create(path / "raft.db")
    change_log(path, lambda log: log.reset(LogEntry(b"", ENTRIES, 1)))


def forget_identity(path: Path) -> None:
    (path / IDENTITY).unlink()


def forget_entries_and_mark(path: Path) -> None:
    forget_entries(path)
    (path / MARK).unlink()


@pytest.mark.parametrize(
    ("forget", "reason"),
    [
        (forget_log, "raft.db is missing"),
        (forget_entries, "raft.db ends at index 6 of term 2, it had reached index 9 of term 2"),
        (
            forget_entries_and_follow,
            "raft.db ends at index 6 of term 3, it had reached index 9 of term 2",
        ),
        (forget_term, "raft.db ends at index 9 of term 0, it had reached index 9 of term 2"),
        (forget_identity, "identity.json is missing"),
        (forget_entries_and_mark, "raft.db ends at index 6, and state.db had applied 9"),
    ],
)
def test_data_loss_makes_the_node_an_applicant(
    member: Directories, forget: Callable[[Path], None], reason: str
) -> None:
    """After data loss, the remaining files are set aside and the node gets a new uid as an
    applicant, which never forms a cluster."""
    before = {path.name for path in member.path.iterdir()} - {"lock"}
    forget(member.path)
    directory = member()
    assert directory.lost_data == reason
    assert directory.identity == ("a", "uid-2", None, [], True)
    assert not directory.log_path.exists()
    kept = {path.name for path in (member.path / "forgotten-1").iterdir()}
    assert kept <= before
    assert kept

    again = member()
    assert again.lost_data is None
    assert again.identity == directory.identity, "an applicant stays one until it is added"


def test_each_data_loss_gets_its_own_backup(member: Directories) -> None:
    """Each data loss gets its own backup folder, so nothing needed for rescue is deleted."""
    forget_log(member.path)
    member().join("cluster", FOUNDERS)
    forget_log(member.path)
    assert member().lost_data == "raft.db is missing"
    assert (member.path / "forgotten-1" / "state.db").exists()
    assert (member.path / "forgotten-2" / IDENTITY).exists()


def test_applicant_becomes_a_member_when_added(member: Directories) -> None:
    """An applicant that joins becomes a member and keeps its `applicant` flag."""
    forget_log(member.path)
    member().join("cluster", FOUNDERS)
    directory = member()
    assert directory.lost_data is None
    assert directory.identity == ("a", "uid-2", "cluster", FOUNDERS, True)


def test_state_that_was_never_created_is_not_data_loss(open_again: Directories) -> None:
    """A crash right after joining, before the state exists, does not count as data loss."""
    open_again().join("cluster", FOUNDERS)
    assert open_again().lost_data is None


def test_log_truncation_is_not_data_loss(member: Directories) -> None:
    """Log truncation does not count as data loss, because the marker is lowered first."""
    directory = member()
    log = SqliteLog.open(directory.log_path)
    marker = directory.marker()
    log.on_truncate = marker.lower
    log.reset(LogEntry(b"", ENTRIES - 1, 3))
    for index in (ENTRIES, ENTRIES + 1):
        log.append(LogEntry(b"\x01", index, 3))
    log.commit()
    log.truncate(ENTRIES + 1)
    log.commit()
    assert marker.read() == (2, ENTRIES)
    marker.close()
    log.close()
    assert member().lost_data is None


# --- corruption ---


@pytest.mark.parametrize(
    "text",
    ["", "{", "[]", "{}", '{"format": 1}', json.dumps({"format": 9}), json.dumps({"format": None})],
)
def test_corrupt_identity_stops_the_node(member: Directories, text: str) -> None:
    """A corrupt identity file stops the node and moves nothing, so that an operator can decide."""
    (member.path / IDENTITY).write_text(text)
    with pytest.raises(DataDirError, match=r"is corrupt|has format"):
        member()
    assert (member.path / "raft.db").exists()


def test_a_flipped_bit_never_changes_the_identity(member: Directories) -> None:
    """Most such files are valid JSON. One without a checksum is of an older format."""
    expected, path = member().identity, member.path / IDENTITY
    data = path.read_bytes()
    for at in range(len(data)):
        path.write_bytes(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
        with suppress(DataDirError):
            assert member().identity == expected
    path.write_text(json.dumps({"format": 1, **expected._asdict()}))
    assert member().identity == expected


def test_a_corrupt_log_stops_the_node(member: Directories) -> None:
    """A corrupt log stops the node with an error that says how to recover."""
    (member.path / "raft.db").write_bytes(b"nothing of ours " * 1000)
    with pytest.raises(DataDirError, match="move its data directory away"):
        member()


def test_corrupt_marker_stops_the_node(member: Directories) -> None:
    """A flipped bit in any byte of the marker file is detected as corruption."""
    marker_path = member.path / MARK
    original = marker_path.read_bytes()
    for position in range(len(original)):
        flipped = bytearray(original)
        flipped[position] ^= 1
        marker_path.write_bytes(flipped)
        with pytest.raises(DataDirError, match="is corrupt"):
            member()
    marker_path.write_bytes(original)
    assert member().lost_data is None


def test_unwritten_marker_reads_as_zero(tmp_path: Path) -> None:
    """A marker that a power failure left missing, empty or zeroed reads as (0, 0)."""
    marker = Marker(tmp_path / MARK)
    assert marker.read() == (0, 0)
    for data in (b"", bytes(60)):
        (tmp_path / MARK).write_bytes(data)
        assert marker.read() == (0, 0)


def test_marker_is_overwritten_in_place(tmp_path: Path) -> None:
    """The marker returns the latest record, even if it is shorter than the previous one."""
    marker = Marker(tmp_path / MARK)
    for position in ((1, 5), (7, 10**18), (8, 3)):
        marker.write(*position)
        assert marker.read() == position
    marker.lower(8, 2)
    assert marker.read() == (8, 2)
    marker.close()
    reopened = Marker(tmp_path / MARK)
    reopened.write(9, 9)
    assert reopened.read() == (9, 9)
    reopened.close()


# --- interrupted snapshot installation ---


@pytest.mark.parametrize("complete", [True, False])
def test_an_interrupted_installation_is_completed(member: Directories, complete: bool) -> None:
    """An incoming snapshot is installed if the log has the `installing` note, and otherwise
    deleted."""
    member.close()
    snapshot = Machine(state.open_state(member.path / "state.db.incoming"))
    for index in range(2, 31):
        snapshot.apply(index, 2, b"\x01")
    snapshot.commit()
    snapshot.connection.close()

    def install(log: SqliteLog) -> None:
        if complete:
            log.set_meta("installing", 30)
            log.reset(LogEntry(b"", 30, 2))

    change_log(member.path, install)
    directory = member()
    assert directory.lost_data is None
    log = SqliteLog.open(directory.log_path)
    directory.finish_installation(log)
    assert log.get_meta("installing") is None
    log.close()
    assert not directory.incoming_path.exists()
    connection = state.open_state(directory.state_path)
    assert state.load(connection).applied_index == (30 if complete else ENTRIES)
    connection.close()


def test_installation_interrupted_after_the_swap_is_completed(member: Directories) -> None:
    """After a crash between the swap and clearing the `installing` note, the state is kept."""
    change_log(member.path, lambda log: log.set_meta("installing", ENTRIES))
    directory = member()
    log = SqliteLog.open(directory.log_path)
    directory.finish_installation(log)
    assert log.get_meta("installing") is None
    log.close()
    assert directory.state_path.exists()
