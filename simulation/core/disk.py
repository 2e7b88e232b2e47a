"""The simulator's LogStore: a Raft log that loses uncommitted changes in a crash.

It passes the same tests as `raft.db`. A new process sees only what reached the `DurableLog`.
"""

from collections.abc import Callable
from functools import partial

from cluster.core.raft.log import Change, LogEntry, LogStore

FIRST_ENTRY = LogEntry(b"\x01", 1, 0)


class DurableLog:
    """The durable data, shared by the logs of one node's successive processes."""

    def __init__(self) -> None:
        self.entries: list[LogEntry] = [FIRST_ENTRY]
        self.term = 0
        self.voted_for: str | None = None
        self.notes: dict[str, str | int | None] = {}

    @property
    def last_index(self) -> int:
        return self.entries[-1].index

    def holds(self, index: int, term: int) -> bool:
        """Return whether the entry is in the log, or was compacted into the state."""
        position = index - self.entries[0].index
        if position < 0:
            return True
        return position < len(self.entries) and self.entries[position].term == term


class SimulatedLog(LogStore):
    """A commit writes the changes to the `DurableLog` atomically."""

    def __init__(
        self,
        durable: DurableLog,
        on_commit: Callable[[], bool] = lambda: True,
        on_cut: Callable[[list[LogEntry]], None] = lambda removed: None,
        on_append: Callable[[LogEntry], None] = lambda entry: None,
    ) -> None:
        super().__init__(list(durable.entries), durable.term, durable.voted_for)
        self._durable = durable
        self._on_commit = on_commit
        self._on_append = on_append
        self._on_truncate = on_cut  # receives the entries that a truncation removes
        self._unsynced: list[Change] = []  # left by a lying fsync

    def _change_disk(self, change: Callable[[DurableLog], None]) -> None:
        self._change(partial(change, self._durable))

    def append(self, entry: LogEntry) -> None:
        self._on_append(entry)
        self._add(entry)
        self._change_disk(lambda durable: durable.entries.append(entry))

    def truncate(self, index: int) -> None:
        self.finish_commit()
        self._cut_from(index)

        def cut(durable: DurableLog) -> None:
            position = index - durable.entries[0].index
            self._on_truncate(durable.entries[position:])
            del durable.entries[position:]

        self._change_disk(cut)

    def compact(self, index: int) -> None:
        self._cut_to(index)

        def cut(durable: DurableLog) -> None:
            del durable.entries[: index - durable.entries[0].index]

        self._change_disk(cut)

    def reset(self, base: LogEntry) -> None:
        self.finish_commit()
        self._restart_at(base)

        def restart(durable: DurableLog) -> None:
            self._on_truncate([entry for entry in durable.entries if entry.index > base.index])
            durable.entries[:] = [base]

        self._change_disk(restart)

    def set_term(self, term: int, voted_for: str | None) -> None:
        self.term, self.voted_for, self.term_dirty = term, voted_for, True

        def vote(durable: DurableLog) -> None:
            durable.term, durable.voted_for = term, voted_for

        self._change_disk(vote)

    def set_meta(self, name: str, value: str | int | None) -> None:
        def keep(durable: DurableLog) -> None:
            durable.notes[name] = value

        self._change_disk(keep)

    def get_meta(self, name: str) -> str | int | None:
        return self._durable.notes.get(name)

    def _store(self, changes: list[Change]) -> None:
        if not changes:
            return
        self._unsynced += changes
        changes.clear()
        # The hook may raise a simulated crash. False is the planted bug of a lying fsync.
        if self._on_commit():
            for change in self._unsynced:
                change()
            self._unsynced = []

    def close(self) -> None:
        """Nothing to close."""
