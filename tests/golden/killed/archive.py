"""The archive of a killed cluster, and the record of the replies to its client.

data-a/, data-b/, data-c/   the data directories, as SIGKILL left them
killed.record               the record at that moment
backup, backup.record       a backup and the record before it, since format 10
commit                      the code that wrote all of this
"""

import shutil
import tarfile
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgpack

from cluster.core.machine import state
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage.datadir import LOG, STATE
from tests.harness.processes import NAMES

FOLDER: Final = Path(__file__).parent
ARCHIVES: Final = {
    int(path.name.removeprefix("format-").removesuffix(".tar.xz")): path
    for path in FOLDER.glob("format-*.tar.xz")
}
BACKUPS_SINCE: Final = 10
SETTINGS: Final = """
[[hooks.handlers]]
name = "shipping"
pattern = "orders.sent"
type = "shell"
command = ["true"]
partitions = 1
"""
"""What the nodes were configured with."""


class Call(NamedTuple):
    """A request, or a step in the life of a run: `run.start`, `run.suspend` or `run.finish`."""

    name: str
    args: list[Any]
    outcome: str  # "acknowledged", "rejected", or "unknown" if the cluster died first
    result: Any


class SeenEvent(NamedTuple):
    revision: int
    topic: str
    key: str | None
    log_index: int


class Record(NamedTuple):
    """The calls in the order of sending, and the log as far as the client has read it."""

    calls: list[Call]
    events: list[SeenEvent]

    @classmethod
    def read(cls, file: Path) -> Record:
        calls, events = msgpack.unpackb(file.read_bytes())
        return cls([Call(*each) for each in calls], [SeenEvent(*each) for each in events])

    def sent(self, name: str) -> list[Call]:
        return [call for call in self.calls if call.name == name]

    def acknowledged(self, name: str) -> list[Call]:
        return [call for call in self.sent(name) if call.outcome == "acknowledged"]


class Position(NamedTuple):
    """How far a node had come."""

    last_index: int
    applied_index: int
    name: str
    entry_version: int


def unpack(version: int, folder: Path) -> Record:
    """Extract the archive of a format, and return the record of the killed cluster."""
    with tarfile.open(ARCHIVES[version]) as archive:
        archive.extractall(folder, filter="data")
    return Record.read(folder / "killed.record")


def positions(folder: Path) -> list[Position]:
    """Return the position of each node, from the shortest log to the longest."""
    found = []
    for name in NAMES:
        with tempfile.TemporaryDirectory() as scratch:  # opening would move the write-ahead files
            copy = Path(shutil.copytree(folder / f"data-{name}", Path(scratch, name)))
            with closing(SqliteLog.open(copy / LOG)) as log, state.connected(copy / STATE) as rows:
                applied_index = state.load(rows).applied_index
                found.append(
                    Position(log.last.index, applied_index, name, state.entry_version(rows))
                )
    return sorted(found)


def missing_property(folder: Path, version: int) -> str | None:
    """Return why the directories are not those of a cluster that was killed under load, or None."""
    nodes = positions(folder)
    if len({node.last_index for node in nodes}) < len(nodes):
        return f"two logs end at the same index: {nodes}"
    first_killed, _, leader = nodes
    if leader.applied_index <= first_killed.last_index:
        return f"the leader has no rows to compare with those that another node must make: {nodes}"
    seen = {event.log_index for event in Record.read(folder / "killed.record").events}
    for node in nodes:
        if node.entry_version != version:
            return f"the format is not {version}: {node}"
        if not any(node.applied_index < index <= node.last_index for index in seen):
            return f"a node has applied all acknowledged entries of its log: {node}"
    return None
