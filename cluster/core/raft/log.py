"""The interface of the Raft log and (term, vote), its in-memory part, and its errors.

Everything between two commits is one transaction and one fsync. No message that depends on
it may leave the node earlier (Raft §5.1, Fig. 2, "persistent state"). The whole log is also in
memory, bounded by compaction. sqlite_log.py stores it on disk.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

MetaValue = str | int | None
Change = Callable[[], None]
"""Makes one change on the disk, as a part of a commit."""

LOCKED = "another program keeps it locked: end that program, and start the node again"


class LogEntry(NamedTuple):
    """A log entry, with its fields in PySyncObj's order."""

    command: bytes
    index: int  # type: ignore[assignment]  # tuple.index is never used
    term: int


class CorruptLog(Exception):
    """`raft.db` cannot be trusted: the node must not start on it."""

    def __init__(self, path: str, detail: str) -> None:
        super().__init__(f"{path} is corrupt: {detail}")
        self.path = path
        self.detail = detail


class ForgottenEntries(Exception):
    """The log lacks entries that this node acknowledged to the leader. The node must stop."""

    def __init__(self, acknowledged: int, last: int) -> None:
        super().__init__(
            f"the Raft log ends at index {last}, and this node had acknowledged {acknowledged}: an "
            "older copy was restored, or the disk lost what it had confirmed. Move the data "
            "directory away, remove the node and add it again with `cluster member replace`"
        )
        self.acknowledged = acknowledged
        self.last = last


class StorageFailed(Exception):
    """A write or an fsync failed. The node stops instead of continuing in a degraded state."""

    def __init__(self, path: str, detail: str) -> None:
        super().__init__(f"cannot write {path}: {detail}")
        self.path = path
        self.detail = detail


class MemoryTail:
    """The log in memory, shared by the real store and the simulator's."""

    def __init__(self, entries: list[LogEntry], term: int, voted_for: str | None) -> None:
        self._entries = entries
        self.last = entries[-1]
        self.term = self.persisted_term = term
        self.voted_for = voted_for
        self.persisted_index = entries[-1].index
        self.kept_bytes = sum(len(entry.command) for entry in entries)

    @property
    def first(self) -> LogEntry:
        return self._entries[0]

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, index: int) -> LogEntry | None:
        position = index - self._entries[0].index
        return self._entries[position] if 0 <= position < len(self._entries) else None

    def slice(self, first: int, count: int, bytes_max: int) -> list[LogEntry]:
        """Return entries from index `first`: at most `count` and about `bytes_max`, at least
        one."""
        position = first - self._entries[0].index
        if position < 0:
            return []
        taken: list[LogEntry] = []
        size = 0
        for entry in self._entries[position : position + count]:
            size += len(entry.command)
            if taken and size > bytes_max:
                break
            taken.append(entry)
        return taken

    def index_before(self, count: int, bytes_max: int) -> int:
        """Return the index that is followed by at most `count` entries and `bytes_max` bytes."""
        size = 0
        for kept, entry in enumerate(reversed(self._entries)):
            size += len(entry.command)
            if kept >= count or size > bytes_max:
                return entry.index
        return self._entries[0].index

    def _add(self, entry: LogEntry) -> None:
        if entry.index != self.last.index + 1:
            raise AssertionError(f"gap: entry {entry.index} after {self.last.index}")
        self._entries.append(entry)
        self.last = entry
        self.kept_bytes += len(entry.command)

    def _cut_from(self, index: int) -> None:
        position = index - self._entries[0].index
        if position < 1:
            raise AssertionError(f"truncation at {index} reaches the base of the log")
        self.kept_bytes -= sum(len(entry.command) for entry in self._entries[position:])
        del self._entries[position:]
        self.last = self._entries[-1]
        self.persisted_index = min(self.persisted_index, index - 1)

    def _cut_to(self, index: int) -> None:
        position = index - self._entries[0].index
        if not 0 <= position < len(self._entries):
            raise AssertionError(f"compaction to {index}, which is not in the log")
        self.kept_bytes -= sum(len(entry.command) for entry in self._entries[:position])
        del self._entries[:position]

    def _restart_at(self, base: LogEntry) -> None:
        self._entries[:] = [base]
        self.last = base
        self.kept_bytes = len(base.command)
        self.persisted_index = base.index


class Commit(NamedTuple):
    """A transaction of the log that another thread may write."""

    write: Callable[[], None]  # a second call only waits for the first; raises StorageFailed
    last_index: int  # with `term` and `vote`: what the disk has afterwards
    term: int
    vote: str | None


class LogStore(MemoryTail, ABC):
    """The log interface for consensus. `first` is the base entry, whose command may be empty.

    `append`, `truncate`, `compact`, `reset` and `set_term` change memory immediately and the disk
    with the next commit. `truncate` and `reset` first wait for a running one, which would otherwise
    report the removed entries as persisted.
    """

    def __init__(self, entries: list[LogEntry], term: int, voted_for: str | None) -> None:
        super().__init__(entries, term, voted_for)
        self.dirty = False  # there is something for the next commit
        self.term_dirty = False  # the term or the vote is not on disk yet
        self.running_commit: Commit | None = None
        self._changes: list[Change] = []

    def commit(self) -> None:
        """Commit with one fsync. Raises StorageFailed, after which nothing may be sent."""
        if self.running_commit is not None:
            self.finish_commit()
        if self.dirty:
            self._store(self._changes)
            self.dirty = self.term_dirty = False
            self.persisted_term = self.term
            self.persisted_index = self.last.index

    def begin_commit(self) -> Commit:
        """Return the changes so far, for a thread to write. Later ones go into the next commit."""
        assert self.running_commit is None, "one at a time"
        write = partial(self._store, self._changes)
        self._changes = []
        self.dirty = False
        self.running_commit = Commit(write, self.last.index, self.term, self.voted_for)
        return self.running_commit

    def finish_commit(self) -> None:
        """Wait for the running commit, if any, and record it. Raises like `commit`."""
        commit = self.running_commit
        if commit is not None:
            commit.write()
            self.running_commit = None
            self.term_dirty = (commit.term, commit.vote) != (self.term, self.voted_for)
            self.persisted_term = commit.term
            self.persisted_index = commit.last_index

    def _change(self, change: Change) -> None:
        self._changes.append(change)
        self.dirty = True

    @abstractmethod
    def _store(self, changes: list[Change]) -> None:
        """Make the changes in one transaction, sync it, and empty the list. Thread-safe."""

    @abstractmethod
    def append(self, entry: LogEntry) -> None: ...
    @abstractmethod
    def truncate(self, index: int) -> None: ...
    @abstractmethod
    def compact(self, index: int) -> None: ...
    @abstractmethod
    def reset(self, base: LogEntry) -> None: ...
    @abstractmethod
    def set_term(self, term: int, voted_for: str | None) -> None: ...
    @abstractmethod
    def get_meta(self, name: str) -> MetaValue: ...
    @abstractmethod
    def set_meta(self, name: str, value: MetaValue) -> None: ...
