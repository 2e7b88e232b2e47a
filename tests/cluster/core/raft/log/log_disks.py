"""A common test interface for the SQLite and simulated log stores, with power losses."""

import shutil
from abc import ABC, abstractmethod
from pathlib import Path

from cluster.core.raft.log import LogEntry
from cluster.core.raft.sqlite_log import SqliteLog
from simulation.core.disk import DurableLog, SimulatedLog

Log = SqliteLog | SimulatedLog
Content = tuple[int, str | None, list[LogEntry]]


class LogDisk(ABC):
    """A disk that holds one initially empty log."""

    log: Log

    @abstractmethod
    def lose_power(self) -> Log:
        """Simulate a power loss and return the reopened log, which has only committed changes."""

    def close(self) -> None:
        self.log.close()


class SqliteDisk(LogDisk):
    """`raft.db` in a folder. A power loss is simulated by reopening a copy of its files."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._restarts = 0
        self.path = folder / "0" / "raft.db"
        self.path.parent.mkdir()
        SqliteLog.create(self.path)
        self.log: SqliteLog = SqliteLog.open(self.path)

    def lose_power(self) -> SqliteLog:
        self._restarts += 1
        copy = self._folder / str(self._restarts)
        shutil.copytree(self.path.parent, copy)
        self.log.close()
        self.path = copy / "raft.db"
        self.log = SqliteLog.open(self.path)
        return self.log


class SimulatedDisk(LogDisk):
    """The simulator's in-memory disk."""

    def __init__(self) -> None:
        self._durable_log = DurableLog()
        self.log: SimulatedLog = SimulatedLog(self._durable_log)

    def lose_power(self) -> SimulatedLog:
        self.log = SimulatedLog(self._durable_log)
        return self.log


def content(log: Log) -> Content:
    """Return everything that consensus can see of a log: its term, vote and entries."""
    return log.term, log.voted_for, log.slice(log.first.index, len(log), 1 << 62)


def fill(log: Log, first: int, last: int, term: int = 1) -> None:
    """Append entries, each with a distinct command."""
    for index in range(first, last + 1):
        log.append(LogEntry(b"\x00command %d of term %d" % (index, term), index, term))
