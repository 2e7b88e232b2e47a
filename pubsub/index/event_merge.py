"""Merge adjacent runs of the event index, and delete the merged ones.

All work is done in steps of about a millisecond, each in its own transaction.

The index is a log-structured merge tree (`event_index`). A *run* is a sorted list of *postings*,
each `term hash << 32 | low 32 bits of a revision`, stored in blocks with the ids `run id << 32 |
number`. A *stretch* replaces the postings of a term that all events of a range share. A merge
writes a GROWING run. When that is complete, it becomes LIVE, and its inputs become DEAD.
"""

from bisect import bisect_right
from collections.abc import Sequence
from typing import Final

import apsw

from pubsub.index import event_index
from pubsub.index.event_index import (
    DEAD,
    GROWING,
    LIVE,
    SELECT_RUN,
    PostingRun,
    Stretch,
    append,
    block_of,
    mark_dead,
    new_run,
    read_block,
)
from pubsub.index.event_terms import REVISION_MASK

# Sixteen runs merge into one of the next level, so most have 1,024, 16,384 or 262,144 events.
FAN_IN: Final = 16
LEVEL_MAX: Final = 2
MERGE_POSTINGS: Final = 8 * event_index.BLOCK_POSTINGS  # per step; may be slightly exceeded
STRETCHES_MAX: Final = 64  # per run; each costs a query as much as a posting
DROP_BLOCKS: Final = 128  # deleted per step


class Merger:
    """Merges runs and deletes obsolete ones, in bounded steps.

    A merge that was interrupted by a crash resumes after the last posting that it wrote.
    """

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._merges: dict[int, _Merge] = {}
        for row in connection.execute(f"{SELECT_RUN} WHERE state = ?", (GROWING,)).fetchall():
            run = PostingRun.from_row(row)
            self._merges[run.level] = _Merge(connection, run)
        self._dead = [
            row[0]
            for row in connection.execute(
                "SELECT id FROM runs WHERE state = ? ORDER BY id", (DEAD,)
            )
        ]
        self._needs_check = True  # the runs changed since the last check for merges

    @property
    def has_work(self) -> bool:
        """Whether a step may do something."""
        return bool(self._needs_check or self._merges or self._dead)

    def on_flushed(self) -> None:
        """Note that a new run was written."""
        self._needs_check = True

    def on_trimmed(self, first_revision: int) -> None:
        """Drop the runs that end before `first_revision`, the new start of the log."""
        gone = [
            run.id
            for run in event_index.runs(self._connection, last=first_revision - 1)
            if run.last_revision < first_revision and not self._is_merging(run)
        ]
        if gone:
            with self._connection:
                mark_dead(self._connection, gone)
            self._dead += gone

    def step(self, first_revision: int) -> int:
        """Merge a few thousand postings or delete a few blocks. Return the postings written.

        Postings below `first_revision` are dropped, because their events were removed.
        """
        if self._needs_check:
            self._start_merges()
            self._needs_check = False
        if not self._merges:
            if self._dead:
                self._delete()
            return 0
        level = min(self._merges)
        merge = self._merges[level]
        with self._connection:
            written, inputs = merge.step(first_revision)
            if inputs:
                mark_dead(self._connection, inputs)
        if inputs:
            del self._merges[level]
            self._dead += inputs
            self._needs_check = True
        return written

    def _start_merges(self) -> None:
        """Start a merge for each level that has enough adjacent runs and no running merge."""
        every = event_index.runs(self._connection)
        for level in range(LEVEL_MAX):
            if level + 1 in self._merges:
                continue
            neighbours: list[PostingRun] = []
            for run in every:
                alike = run.level == level and not self._is_merging(run)
                # Postings omit the high bits of a revision, so those must be equal within a run.
                if neighbours and run.first_revision >> 32 != neighbours[0].first_revision >> 32:
                    neighbours = []
                neighbours = [*neighbours, run] if alike else []
                if len(neighbours) == FAN_IN:
                    self._merges[level + 1] = self._begin(neighbours)
                    break

    def _begin(self, inputs: list[PostingRun]) -> _Merge:
        listed: set[str] | None = set()
        for run in inputs:
            known = event_index.RunSource(self._connection, run).topics()
            listed = None if listed is None or known is None else listed.union(known)
        first, last = inputs[0].first_revision, inputs[-1].last_revision
        topics = None if listed is None else event_index.pack_topics(listed)
        stretches, level = _join_stretches(inputs)[:STRETCHES_MAX], inputs[0].level + 1
        with self._connection:
            run = new_run(self._connection, GROWING, level, first, last, topics, sorted(stretches))
        return _Merge(self._connection, run)

    def _is_merging(self, run: PostingRun) -> bool:
        return any(merge.covers(run) for merge in self._merges.values())

    def _delete(self) -> None:
        execute = self._connection.execute
        dead = self._dead[0]
        with self._connection:
            rows = execute(
                "DELETE FROM blocks WHERE id IN (SELECT id FROM blocks WHERE id >= ? AND id < ?"
                " LIMIT ?) RETURNING id",
                (dead << 32, dead + 1 << 32, DROP_BLOCKS),
            ).fetchall()
            if len(rows) < DROP_BLOCKS:
                execute("DELETE FROM fences WHERE run = ?", (dead,))
                execute("DELETE FROM runs WHERE id = ?", (dead,))
                del self._dead[0]


class _Merge:
    """A running merge of adjacent runs."""

    def __init__(self, connection: apsw.Connection, target: PostingRun) -> None:
        self._connection = connection
        self._target = target
        self._inputs = [
            run
            for run in event_index.runs(connection, target.first_revision, target.last_revision)
            if run.id != target.id and self.covers(run)
        ]
        written = -1
        if target.blocks:
            written = read_block(connection, target.id, target.blocks - 1)[-1]
        self._readers: list[_RunReader | _StretchReader] = [
            _RunReader(connection, run, written) for run in self._inputs
        ]
        left = set(_join_stretches(self._inputs)).difference(target.stretches)
        self._readers += [_StretchReader(stretch, written) for stretch in left]

    def covers(self, run: PostingRun) -> bool:
        first, last = self._target.first_revision, self._target.last_revision
        return first <= run.first_revision and run.last_revision <= last

    def step(self, first_revision: int) -> tuple[int, list[int]]:
        """Return the number of postings written and, once the merge is complete, the input ids."""
        found: list[int] = []
        readers = self._readers
        examined = 0
        while examined < MERGE_POSTINGS:
            readers = self._readers = [reader for reader in readers if reader.fill()]
            if not readers:
                break
            # No reader has unloaded postings at or below this bound.
            bound = min(reader.last for reader in readers)
            parts = [part for reader in readers if (part := reader.take(bound))]
            merged = parts[0] if len(parts) == 1 else [p for part in parts for p in part]
            if len(parts) > 1:
                merged.sort()  # one pass, because it consists of a few sorted parts
            found += merged
            examined += len(merged)
        target = self._target
        if first_revision > target.first_revision:
            base = target.first_revision & ~REVISION_MASK
            found = [p for p in found if base | p & REVISION_MASK >= first_revision]
        if found:
            self._target = append(self._connection, target, found)
        if readers:
            return len(found), []
        self._connection.execute("UPDATE runs SET state = ? WHERE id = ?", (LIVE, target.id))
        return len(found), [run.id for run in self._inputs]


class _RunReader:
    """Reads one input of a merge, a block at a time."""

    __slots__ = ("_at", "_connection", "_next", "_postings", "_run", "last")

    def __init__(self, connection: apsw.Connection, run: PostingRun, written: int) -> None:
        self._connection = connection
        self._run = run
        self._next = block_of(connection, run, written + 1)
        self._postings: list[int] = []
        self._at = 0
        self.last = -1
        if written >= 0 and self.fill():
            self.take(written)

    def fill(self) -> bool:
        """Load the next block if necessary. Return whether any postings are left."""
        while self._at == len(self._postings):
            if self._next >= self._run.blocks:
                return False
            self._postings = read_block(self._connection, self._run.id, self._next).tolist()
            self._next += 1
            self._at = 0
            self.last = self._postings[-1]
        return True

    def take(self, bound: int) -> list[int]:
        """Consume the loaded postings up to `bound`."""
        postings, at = self._postings, self._at
        self._at = len(postings) if bound >= self.last else bisect_right(postings, bound, at)
        return postings[at : self._at]


def _join_stretches(runs: Sequence[PostingRun]) -> list[Stretch]:
    """Return the stretches of adjacent runs, joining contiguous ones, longest first."""
    joined: list[Stretch] = []
    for number, first, last in sorted(stretch for run in runs for stretch in run.stretches):
        if joined and (joined[-1].hash, joined[-1].last_revision) == (number, first - 1):
            joined[-1] = joined[-1]._replace(last_revision=last)
        else:
            joined.append(Stretch(number, first, last))
    return sorted(joined, key=lambda each: (each.first_revision - each.last_revision, each))


class _StretchReader:
    """Generates postings for a stretch that exceeds the new run's limit of stretches."""

    __slots__ = ("_end", "_next", "last")

    def __init__(self, stretch: Stretch, written: int) -> None:
        prefix = stretch.hash << 32
        self._next = max(prefix | stretch.first_revision & REVISION_MASK, written + 1)
        self._end = prefix | stretch.last_revision & REVISION_MASK
        self.last = -1

    def fill(self) -> bool:
        """Set `last` to the end of the next block of postings. Return whether any are left."""
        self.last = min(self._next + event_index.BLOCK_POSTINGS - 1, self._end)
        return self._next <= self._end

    def take(self, bound: int) -> list[int]:
        """Consume the postings of the current block up to `bound`."""
        begin, self._next = self._next, max(self._next, min(bound, self.last) + 1)
        return list(range(begin, self._next))
