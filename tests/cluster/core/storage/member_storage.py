"""The storage of one member on a real data directory, without a node."""

import shutil
from pathlib import Path

import apsw

from cluster.core.machine import operations, state
from cluster.core.machine.results import Applied
from cluster.core.storage.datadir import DataDir
from cluster.core.storage.storage import Storage
from tests.harness.entries import put

INITIAL_MEMBERS = [["a", "uid-a", "a:1", "voter"], ["b", "uid-b", "b:1", "voter"]]


class MemberStorage:
    """A member's data directory and storage, with the storage's callbacks recorded."""

    def __init__(self, path: Path, name: str = "a", cluster_id: str = "cluster") -> None:
        self.directory = DataDir.open(path, name, lambda: f"uid-{name}")
        if self.directory.identity.cluster_id is None:
            self.directory.join(cluster_id, INITIAL_MEMBERS)
        self.applied: list[Applied] = []
        self.installed = 0
        self.storage = self.open()

    def open(self, applied_index_min: int = 0) -> Storage:
        storage = Storage(self.directory, self.applied.append, applied_index_min=applied_index_min)
        storage.on_installed = self._count
        return storage

    def _count(self) -> None:
        self.installed += 1

    def write(self, *keys: str, value: bytes = b"v" * 100) -> list[object]:
        """Apply one entry with a put for each key."""
        machine = self.storage.machine
        body = operations.seal([put(key, value) for key in keys], 1_000_000, 1000)
        return self.storage.apply(machine.applied_index + 1, 1, bytes([operations.REGULAR]) + body)

    def files(self) -> set[str]:
        return {path.name for path in self.directory.path.iterdir()}

    def crash(self, path: Path, *, lost: str = "") -> apsw.Connection:
        """Open a copy of the files as a crash would leave them, without the file named `lost`."""
        shutil.copytree(self.directory.path, path, ignore=shutil.ignore_patterns(lost))
        return state.open_state(path / "state.db")

    def close(self) -> None:
        self.storage.machine.connection.close()
        self.directory.close()


def add_free_pages(home: MemberStorage) -> int:
    """Leave 4 MB of free pages in the state, as retention does, and return the file's size."""
    connection = home.storage.machine.connection
    home.storage.machine.commit()
    connection.execute("CREATE TABLE filler(data)").fetchall()
    connection.execute("INSERT INTO filler VALUES(zeroblob(4000000))").fetchall()
    connection.execute("DROP TABLE filler").fetchall()
    state.checkpoint(connection)
    return home.directory.state_path.stat().st_size
