"""A node's data directory: its identity, and a check that it has lost no acknowledged data.

    identity.json   node, uid, cluster id, initial members
    raft.db         the Raft log and the vote
    raft.mark       the highest position that the log has reached (written lazily)
    stamp           tells a copy from the original; see cluster/core/storage/stamp.py
    state.db        the replicated state
    index.db        the event index
    operator-token  see cluster/core/access/operator_token.py
    restoring       exists while `cluster backup restore` has not finished
    damaged         exists until the state is repaired; see cluster/core/storage/repairs.py

The uid is created with the directory. A wiped directory gets a new one. So does a directory that
lost data that the node may have acknowledged (an older copy, a missing or truncated file): its
contents are moved aside and the node becomes an applicant, which does not vote until it is removed
and added again. An applicant never forms a cluster either, so that an empty cluster cannot replace
the old one when all nodes lose their data at once. With a *corrupt* file the node refuses to start
instead.
"""

import fcntl
import json
import os
import shutil
import zlib
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import apsw

from cluster.core.machine import state
from cluster.core.machine.corruption import RECOVERY_ADVICE, CorruptState
from cluster.core.raft.log import CorruptLog
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage import stamp
from cluster.core.system.private_files import make_private_directory, open_private, sync_directory

FORMAT = 1
IDENTITY, MARK, LOCK = "identity.json", "raft.mark", "lock"
RESTORING, DAMAGED = "restoring", "damaged"
LOG, STATE, INCOMING, INDEX = "raft.db", "state.db", "state.db.incoming", "index.db"
_FILES = (
    LOG, f"{LOG}-wal", f"{LOG}-shm", STATE, f"{STATE}-wal", f"{STATE}-shm", INCOMING, MARK,
    INDEX, f"{INDEX}-wal", f"{INDEX}-shm", DAMAGED,
)  # fmt: skip


class DataDirError(Exception):
    """The node must not start on this directory; the message says why and what to do."""


class WrongDirectory(DataDirError):
    """The configuration names a directory that this node cannot use."""


class DirectoryIdentity(NamedTuple):
    """The owner of a directory.

    Without a cluster id, the node has not joined or formed a cluster.
    """

    node: str
    uid: str
    cluster_id: str | None
    founders: list[list[str]]
    applicant: bool = False  # the previous contents lost data: join a cluster, never form one


class DataDir:
    """An opened and locked directory."""

    def __init__(
        self, path: Path, identity: DirectoryIdentity, lock: int, lost_data: str | None
    ) -> None:
        self.path = path
        self.log_path, self.state_path = path / LOG, path / STATE
        self.index_path, self.incoming_path = path / INDEX, path / INCOMING
        self.identity = identity
        self.lost_data = lost_data  # what was missing, if the old contents were just moved aside
        self.is_copy = False  # and no leader has confirmed it; see cluster/core/raft/copies.py
        self._lock: int | None = lock
        self._marker = Marker(path / MARK)

    @classmethod
    def open(cls, path: Path, node: str, new_uid: Callable[[], str]) -> DataDir:
        """Create and lock the directory, and check its contents. Raises DataDirError."""
        lock = _lock(path)
        try:
            return cls._check_contents(path, node, new_uid, lock)
        except BaseException:
            os.close(lock)
            raise

    @classmethod
    def open_copy(cls, path: Path, node: str) -> DataDir:
        """Lock an existing directory without checking whether it is outdated.

        Raises DataDirError.
        """
        identity = _read_identity(path / IDENTITY)
        if identity is None:
            raise DataDirError(f"{path} is not the data directory of a node")
        _check_owner(path, identity, node)
        return cls(path, identity, _lock(path), None)

    @classmethod
    @contextmanager
    def restoring(cls, path: Path, node: str) -> Iterator[DataDir]:
        """Lock an empty directory for a block that fills it. Raises DataDirError or OSError.

        If the block fails, the directory is left as it was. If the process is killed, no node
        starts on the directory, and the next restore replaces its contents.
        """
        marker = path / RESTORING
        created = [each for each in (path / LOCK, path, *path.parents) if not each.exists()]
        lock = _lock(path)
        try:
            was_interrupted = marker.exists()
            names = sorted({each.name for each in path.iterdir()} - {LOCK, "lost+found"})
            if names and not was_interrupted:
                raise WrongDirectory(
                    f"{path} is not empty (it has {', '.join(names[:3])}): move it away, or set "
                    "another node.data_dir"
                )
            try:
                os.close(open_private(marker, os.O_CREAT | os.O_WRONLY))
                _remove_restored(path)
                yield cls(path, DirectoryIdentity(node, "", None, []), lock, None)
            except BaseException:
                _remove_restored(path)
                if not was_interrupted:
                    marker.unlink(missing_ok=True)
                raise
            marker.unlink()
            sync_directory(path)
        except BaseException:
            for each in created:
                with suppress(OSError):
                    each.rmdir() if each.is_dir() else each.unlink()
            raise
        finally:
            os.close(lock)

    @classmethod
    def _check_contents(
        cls, path: Path, node: str, new_uid: Callable[[], str], lock: int
    ) -> DataDir:
        if (path / RESTORING).exists():
            raise WrongDirectory(
                f"the restore into {path} was interrupted: run `cluster backup restore` again"
            )
        identity = _read_identity(path / IDENTITY)
        lost_data: str | None = None
        if identity is None and any((path / name).exists() for name in (LOG, STATE)):
            lost_data = f"{IDENTITY} is missing"
        if identity is not None:
            _check_owner(path, identity, node)
        if identity is not None and identity.cluster_id is not None:
            lost_data = _describe_lost_data(path, identity.cluster_id)
        elif identity is not None:
            _remove(path)  # forming a cluster was interrupted, and nothing was acknowledged yet
        if lost_data is not None:
            _move_aside(path)
            identity = None
        if identity is None:
            identity = DirectoryIdentity(node, new_uid(), None, [], lost_data is not None)
            _write_identity(path, identity)
        return cls(path, identity, lock, lost_data)

    def join(self, cluster_id: str, founders: list[list[str]]) -> None:
        """Become a member of a cluster, with an empty log that must not be lost from now on."""
        _remove(self.path)
        SqliteLog.create(self.log_path)
        self.identity = self.identity._replace(cluster_id=cluster_id, founders=founders)
        _write_identity(self.path, self.identity)

    def form_cluster(self, cluster_id: str, founders: list[list[str]]) -> None:
        """Become the member of a new cluster, keeping the existing log and state."""
        ((node, uid, _, _),) = founders
        self.identity = DirectoryIdentity(node, uid, cluster_id, founders)
        _write_identity(self.path, self.identity)
        stamp.renew(self.path)
        owner = self.path.stat()
        if os.geteuid() == 0 and owner.st_uid != 0:  # the node runs as the owner of its directory
            for name in (*_FILES, IDENTITY, LOCK, stamp.STAMP):
                with suppress(FileNotFoundError):
                    os.chown(self.path / name, owner.st_uid, owner.st_gid, follow_symlinks=False)
        sync_directory(self.path)

    def marker(self) -> Marker:
        """Return the marker, which closes with the directory."""
        return self._marker

    def finish_installation(self, log: SqliteLog) -> None:
        """Complete a snapshot installation that crashed after the log was reset."""
        if log.get_meta("installing") is not None:
            if self.incoming_path.exists():
                replace_database(self.incoming_path, self.state_path)
            log.set_meta("installing", None)
            log.commit()
        self.incoming_path.unlink(missing_ok=True)

    def close(self) -> None:
        self._marker.close()
        if self._lock is not None:  # after the first call, its number may belong to another file
            os.close(self._lock)
            self._lock = None


class Marker:
    """The highest position that the log has reached, in a small record outside the database.

    It is overwritten in place and lazily, so it is a lower bound.
    """

    _FORM = "tremula-mark {:20d} {:20d}"

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: int | None = None
        self._known = (0, 0)

    def read(self) -> tuple[int, int]:
        """Return `(term, last log index)`, or zeros if there is no mark."""
        try:
            data = self._path.read_bytes()
        except FileNotFoundError:
            return 0, 0
        if not data.strip(b"\0"):
            return 0, 0  # the file was created, but a power loss came before its first write
        record, _, check = data.decode("ascii", "replace").rpartition(" ")
        fields = record.split()
        if len(fields) != 3 or check != f"{zlib.crc32(record.encode()):08x}\n":
            raise DataDirError(f"{self._path} is corrupt. {RECOVERY_ADVICE}")
        return int(fields[1]), int(fields[2])

    def write(self, term: int, index: int) -> None:
        """Record a log position that is on disk."""
        if (term, index) != self._known:
            self._known = (term, index)
            if self._file is None:
                self._file = open_private(self._path, os.O_CREAT | os.O_WRONLY)
            record = self._FORM.format(term, index)
            os.pwrite(self._file, f"{record} {zlib.crc32(record.encode()):08x}\n".encode(), 0)

    def lower(self, term: int, index: int) -> None:
        """Durably lower the mark, before the log is legitimately truncated."""
        self.write(term, index)
        assert self._file is not None, "written just now"
        os.fsync(self._file)

    def close(self) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None


def replace_database(incoming: Path, target: Path) -> None:
    """Replace the database, which must be closed, with a complete snapshot.

    The old write-ahead file is deleted first, so that it is never applied to the new database.
    """
    for suffix in ("-wal", "-shm"):
        target.with_name(target.name + suffix).unlink(missing_ok=True)
    os.replace(incoming, target)
    sync_directory(target.parent)


def _lock(path: Path) -> int:
    try:
        make_private_directory(path)
        lock = open_private(path / LOCK, os.O_CREAT | os.O_RDWR)
    except OSError as error:
        raise WrongDirectory(f"cannot use the data directory {path}: {error.strerror}") from error
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(lock)
        raise WrongDirectory(
            f"{path} is in use by another process: stop it, or give this node its own data_dir"
        ) from error
    return lock


def _check_owner(path: Path, identity: DirectoryIdentity, node: str) -> None:
    if identity.node != node:
        raise WrongDirectory(
            f"{path} belongs to node {identity.node!r}, this node is {node!r}: "
            "correct node.name or node.data_dir"
        )


def _describe_lost_data(path: Path, cluster_id: str) -> str | None:
    """Describe the data that this directory has lost, or return None."""
    if not (path / LOG).exists():
        return f"{LOG} is missing"
    try:
        log = SqliteLog.open(path / LOG)
    except CorruptLog as error:
        raise DataDirError(f"{error}. {RECOVERY_ADVICE}") from error
    with closing(log):
        term, index = Marker(path / MARK).read()
        if (log.term, log.last.index) < (term, index) or log.last.index < index:
            return (
                f"{LOG} ends at index {log.last.index} of term {log.term}, "
                f"it had reached index {index} of term {term}"
            )
        if log.get_meta("installing") is not None and (path / INCOMING).exists():
            return None  # a complete snapshot is about to replace the state
        if (path / STATE).exists():  # a missing state is rebuilt from the log, or repaired
            applied = _applied_index(path / STATE, cluster_id)
            if applied > log.last.index:
                return f"{LOG} ends at index {log.last.index}, and {STATE} had applied {applied}"
    return None


def _applied_index(path: Path, cluster_id: str) -> int:
    """Return the applied index, or 0 if the state is unreadable or of another cluster, as after an
    interrupted recovery. Opening it will report that."""
    try:
        with closing(state.connect(path)) as connection:
            meta = state.load(connection)
        return meta.applied_index if meta.cluster_id in (cluster_id, None) else 0
    except apsw.Error, CorruptState, TypeError, ValueError:
        return 0


def _read_identity(path: Path) -> DirectoryIdentity | None:
    try:
        values = json.loads(path.read_text())
        if values["format"] != FORMAT:
            raise DataDirError(
                f"{path} has format {values['format']!r}, this version reads {FORMAT}"
            )
        check = values.pop("check", None)  # a file from before format 13 has none
        if check is not None and check != _checksum(values):
            raise ValueError("its checksum does not match")
        return DirectoryIdentity(
            values["node"],
            values["uid"],
            values["cluster_id"],
            values["founders"],
            bool(values.get("applicant", False)),
        )
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError) as error:
        raise DataDirError(f"{path} is corrupt. {RECOVERY_ADVICE}") from error


def _write_identity(path: Path, identity: DirectoryIdentity) -> None:
    temporary = path / f"{IDENTITY}.tmp"
    with open(temporary, "w", opener=open_private) as file:
        values = {"format": FORMAT, **identity._asdict()}
        file.write(json.dumps({**values, "check": _checksum(values)}))
        file.flush()
        os.fsync(file.fileno())
    os.replace(temporary, path / IDENTITY)
    sync_directory(path)


def _checksum(values: dict[str, object]) -> int:
    return zlib.crc32(json.dumps(values, sort_keys=True).encode())


def _remove(path: Path) -> None:
    for name in _FILES:
        (path / name).unlink(missing_ok=True)


def _remove_restored(path: Path) -> None:
    for name in (IDENTITY, stamp.STAMP):
        (path / name).unlink(missing_ok=True)
    _remove(path)
    sync_directory(path)


def _move_aside(path: Path) -> None:
    number = 1
    while (aside := path / f"forgotten-{number}").exists():
        number += 1
    make_private_directory(aside)
    for name in (*_FILES, IDENTITY):
        if (path / name).exists():
            shutil.move(path / name, aside / name)
    sync_directory(path)
