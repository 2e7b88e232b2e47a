"""An index of the event log by term: topic, key, actor, correlation id and causation id.

The index is local to a node and derived from the log alone. Queries return the same results if it
is lost, lagging or being rebuilt, so it is optimized for cheap writes.

A *posting* records that an event has a term. It is the integer `hash << 32 | low 32 bits of the
revision`, so sorted postings are grouped by term. The postings of the newest events are in memory
(`RecentIndex`). When there are enough, they are written as a *run*: a sorted, immutable list of
postings in blocks. A term that all events of a run share, as an actor or topic often is, has no
postings and is listed in the run's row instead. Sixteen adjacent runs are merged into one of the
next level, in bounded steps. Runs cover disjoint revision ranges, so a query reads them one by one
from either end and stops when its page is full.

Hashes can collide, so readers must check the events themselves. A run is dropped only when its last
event leaves the log. Until then, the index may return revisions that the log no longer has.

A *stretch* is such a shared term with its range of revisions. A *fence* is the first posting of a
block, by which a lookup finds that block. Variables called `number` usually hold a term's hash.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from pubsub.index.event_terms import REVISION_MASK, IndexTerm, RecentIndex
from tremula.limits.events import INDEX_RUN_TOPICS_BYTES_MAX, INDEX_RUN_TOPICS_MAX

FORMAT: Final = 3
"""An index in another format is rebuilt. Format 2 may lack events next to retention gaps."""

BLOCK_POSTINGS: Final = 500  # 4000 bytes: one file page, the unit that a lookup reads

_DENSE: Final = 16  # up to this many postings for each candidate, read the whole range

LIVE, GROWING, DEAD = range(3)  # a run is in use, is being written by a merge, or awaits deletion

SCHEMA: Final = """
CREATE TABLE position(
    id INTEGER PRIMARY KEY CHECK (id = 0),
    cluster_id TEXT NOT NULL,
    revision INTEGER NOT NULL,       -- every event up to here is in a run
    log_index INTEGER NOT NULL,      -- of that event; with its time, it identifies the log
    wall_ms INTEGER NOT NULL
) STRICT;
CREATE TABLE runs(
    id INTEGER PRIMARY KEY,
    state INTEGER NOT NULL,          -- 0 live, 1 being merged from the live runs it covers, 2 dead
    level INTEGER NOT NULL,
    first_revision INTEGER NOT NULL,
    last_revision INTEGER NOT NULL,
    blocks INTEGER NOT NULL,
    topics BLOB,                     -- msgpack, sorted; nil: too many to list
    stretches BLOB NOT NULL          -- msgpack: [[hash, first revision, last], ...]
) STRICT;
CREATE TABLE fences(
    run INTEGER NOT NULL,
    posting INTEGER NOT NULL,        -- the first one of the block
    block INTEGER NOT NULL,
    PRIMARY KEY (run, posting)
) STRICT, WITHOUT ROWID;
CREATE TABLE blocks(
    id INTEGER PRIMARY KEY,          -- run << 32 | number
    postings BLOB NOT NULL
) STRICT;
"""

SELECT_RUN: Final = "SELECT id, level, first_revision, last_revision, blocks, stretches FROM runs"


class Stretch(NamedTuple):
    """A range of revisions that all have a term, stored instead of postings."""

    hash: int
    first_revision: int
    last_revision: int


class PostingRun(NamedTuple):
    """A sorted list of postings on disk."""

    id: int
    level: int
    first_revision: int
    last_revision: int
    blocks: int
    stretches: tuple[Stretch, ...]  # sorted

    @classmethod
    def from_row(cls, row: Sequence[Any]) -> PostingRun:
        """Build a run from a row of the `SELECT_RUN` query."""
        number, level, first, last, blocks, stretches = row
        unpacked = tuple(Stretch(*each) for each in msgpack.unpackb(stretches))
        return cls(number, level, first, last, blocks, unpacked)

    def covered_ranges(self, number: int, low: int, high: int) -> list[range]:
        """Return the ranges within `low` to `high` in which a stretch covers the term."""
        clipped = [
            range(max(first, low), min(last, high) + 1)
            for hash_, first, last in self.stretches
            if hash_ == number
        ]
        return [each for each in clipped if each]


class IndexPosition(NamedTuple):
    """The last revision in the runs, with data that identifies the event there."""

    cluster_id: str
    revision: int
    log_index: int
    wall_ms: int


# --- on-disk index ---


def create(connection: apsw.Connection, cluster_id: str) -> None:
    """Create the tables in an empty database."""
    with connection:
        connection.execute(SCHEMA)
        connection.pragma("user_version", FORMAT)
        connection.execute("INSERT INTO position VALUES(0, ?, 0, 0, 0)", (cluster_id,))


def position(connection: apsw.Connection) -> IndexPosition | None:
    """Return the position of the index, or None if the database has another format."""
    if connection.pragma("user_version") != FORMAT:
        return None
    row = connection.execute("SELECT cluster_id, revision, log_index, wall_ms FROM position")
    return IndexPosition(*row.fetchone())  # type: ignore[misc]


def runs(connection: apsw.Connection, first: int = 0, last: int = 1 << 62) -> list[PostingRun]:
    """Return the live runs that overlap revisions `first` to `last`, oldest first."""
    rows = connection.execute(
        f"{SELECT_RUN} WHERE state = ? AND first_revision <= ? AND last_revision >= ?"
        " ORDER BY first_revision",
        (LIVE, last, first),
    )
    return [PostingRun.from_row(row) for row in rows]


class RunSource:
    """A run on disk."""

    def __init__(self, connection: apsw.Connection, run: PostingRun) -> None:
        self.first_revision = run.first_revision
        self.last_revision = run.last_revision
        self._connection = connection
        self._run = run

    def topics(self) -> list[str] | None:
        """Return the sorted topics of the events, or None if there are too many to list."""
        query = "SELECT topics FROM runs WHERE id = ?"
        packed = self._connection.execute(query, (self._run.id,)).get
        return None if packed is None else list(msgpack.unpackb(packed))

    def revisions(
        self, term: IndexTerm, low: int, high: int, limit: int, *, descending: bool = False
    ) -> list[int]:
        """Return the revisions from `low` to `high` that may have the term.

        The result is in the requested order. It has at least `limit` items if that many exist, and
        at most one block more.
        """
        connection, run, number = self._connection, self._run, term.hash
        low, high = max(low, run.first_revision), min(high, run.last_revision)
        if low > high:
            return []
        prefix = number << 32
        begin, end = prefix | low & REVISION_MASK, prefix | high & REVISION_MASK
        at = block_of(connection, run, end if descending else begin)
        found: list[int] = []
        while 0 <= at < run.blocks and len(found) < limit:
            block = read_block(connection, run.id, at)
            left, right = bisect_left(block, begin), bisect_right(block, end)
            part = block[left:right]
            if descending:
                part.reverse()
            found += part
            # Stop if the term's postings end within this block.
            if left > 0 if descending else right < len(block):
                break
            at += -1 if descending else 1
        base = run.first_revision & ~REVISION_MASK
        found = [base | posting & REVISION_MASK for posting in found]
        known = run.covered_ranges(number, low, high)
        if known:  # the first `limit` revisions of each stretch include the first `limit` overall
            few = slice(-limit, None) if descending else slice(limit)
            found += [revision for each in known for revision in each[few]]
            found.sort(reverse=descending)
            del found[limit:]
        return found

    def among(self, term: IndexTerm, candidates: Sequence[int]) -> list[int]:
        """Return the candidates that may have the term. They must ascend within the run."""
        connection, run, number = self._connection, self._run, term.hash
        low, high = candidates[0], candidates[-1]
        every = self.estimate(term, low, high)
        if every <= _DENSE * len(candidates):  # one range read is cheaper than single lookups
            matching = frozenset(self.revisions(term, low, high, every + BLOCK_POSTINGS))
            return [revision for revision in candidates if revision in matching]
        known = run.covered_ranges(number, run.first_revision, run.last_revision)
        prefix = number << 32
        block = array("q")
        found: list[int] = []
        for revision in candidates:
            if any(revision in each for each in known):
                found.append(revision)
                continue
            posting = prefix | revision & REVISION_MASK
            if not block or posting > block[-1]:
                if not run.blocks:
                    continue
                block = read_block(connection, run.id, block_of(connection, run, posting))
            at = bisect_left(block, posting)
            if at < len(block) and block[at] == posting:
                found.append(revision)
        return found

    def estimate(self, term: IndexTerm, low: int, high: int) -> int:
        """Estimate how many revisions `revisions` would find, without reading them."""
        connection, run, number = self._connection, self._run, term.hash
        low, high = max(low, run.first_revision), min(high, run.last_revision)
        if low > high:
            return 0
        known = sum(map(len, run.covered_ranges(number, low, high)))
        prefix = number << 32
        begin = block_of(connection, run, prefix | low & REVISION_MASK)
        blocks = block_of(connection, run, prefix | high & REVISION_MASK) - begin
        return known + blocks * BLOCK_POSTINGS


def flush(connection: apsw.Connection, recent: RecentIndex) -> int:
    """Write `recent` as a run and advance the position, atomically. Return the posting count."""
    newest = recent.newest
    assert newest is not None, "there is something to write"
    found, shared_terms = recent.postings()
    first, last = recent.first_revision, recent.last_revision
    stretches = [Stretch(number, first, last) for number in shared_terms]
    topics = pack_topics(recent.topics)
    with connection:
        run = new_run(
            connection, LIVE, level=0, first=first, last=last, listed=topics, stretches=stretches
        )
        if found:
            append(connection, run, found)
        connection.execute(
            "UPDATE position SET revision = ?, log_index = ?, wall_ms = ?",
            (recent.last_revision, *newest),
        )
    return len(found)


def new_run(
    connection: apsw.Connection,
    state: int,
    level: int,
    first: int,
    last: int,
    listed: bytes | None,
    stretches: Sequence[Stretch],
) -> PostingRun:
    row = connection.execute(
        "INSERT INTO runs(state, level, first_revision, last_revision, blocks, topics, stretches)"
        " VALUES(?, ?, ?, ?, 0, ?, ?) RETURNING id",
        (state, level, first, last, listed, msgpack.packb(stretches)),
    ).get
    return PostingRun(int(row), level, first, last, 0, tuple(stretches))


def append(connection: apsw.Connection, run: PostingRun, postings: list[int]) -> PostingRun:
    """Append sorted postings to a run, in blocks of about equal size."""
    blocks = -(-len(postings) // BLOCK_POSTINGS)
    size = -(-len(postings) // blocks)
    cut = [postings[at : at + size] for at in range(0, len(postings), size)]
    numbered = list(enumerate(cut, run.blocks))
    connection.executemany(
        "INSERT INTO blocks VALUES(?, ?)",
        [(run.id << 32 | number, array("q", block).tobytes()) for number, block in numbered],
    )
    connection.executemany(
        "INSERT INTO fences VALUES(?, ?, ?)",
        [(run.id, block[0], number) for number, block in numbered],
    )
    longer = run._replace(blocks=run.blocks + len(cut))
    connection.execute("UPDATE runs SET blocks = ? WHERE id = ?", (longer.blocks, run.id))
    return longer


def mark_dead(connection: apsw.Connection, ids: Iterable[int]) -> None:
    rows = [(DEAD, each) for each in ids]
    connection.executemany("UPDATE runs SET state = ? WHERE id = ?", rows)


def block_of(connection: apsw.Connection, run: PostingRun, posting: int) -> int:
    """Return the number of the block that would contain a posting."""
    found = connection.execute(
        "SELECT block FROM fences WHERE run = ? AND posting <= ? ORDER BY posting DESC LIMIT 1",
        (run.id, posting),
    ).get
    return 0 if found is None else int(found)


def read_block(connection: apsw.Connection, run_id: int, number: int) -> array[int]:
    postings = array("q")
    postings.frombytes(
        connection.execute("SELECT postings FROM blocks WHERE id = ?", (run_id << 32 | number,)).get
    )
    return postings


def pack_topics(names: Iterable[str]) -> bytes | None:
    """Pack the topics of a run, or return None if there are too many to help a query."""
    every = sorted(names)
    if len(every) > INDEX_RUN_TOPICS_MAX:
        return None
    packed: bytes = msgpack.packb(every)
    return packed if len(packed) <= INDEX_RUN_TOPICS_BYTES_MAX else None
