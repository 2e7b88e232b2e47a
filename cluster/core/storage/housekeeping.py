"""Limit disk usage: checkpoint the state, and compact the Raft log up to the checkpoint.

The log is never cut beyond an index that is durable in the state: by a completed checkpoint or,
while a reader blocks those, by a sync of the write-ahead file. A short tail is always kept for
lagging peers, and for a while also the entries that a connected peer still needs. Entries are
deleted in slices, between Raft steps.

`run` checks every second whether a checkpoint is due, and `_compact` then chooses where to cut.
Cutting only moves the start of the log; a *sweep* deletes the rows before it. To *scrub* the log is
to rewrite its file as well, so that erased values do not remain in free space.
"""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from math import inf

import trio

from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage.storage import Storage

CHECKPOINT_EVERY_S = 1.0
LARGE_STATE_SHARE, LARGE_STATE_TIMES_MAX = 8, 32
"""Sending a large state takes long, so the log may meanwhile grow to this fraction (1/n) of it, but
to at most this multiple of its limits. Otherwise the peer would need one snapshot after another."""
SWEEP_BACKLOG_EVERY_S = 0.003  # no checkpoint runs during a sweep, so a long one has to hurry
SWEEP_ROWS = 500
SWEEP_EVERY_S = 0.03
NEEDED_TIMES_MAX = 4
"""The factor by which the log may exceed its limits while peers are catching up."""
SCRUB_ENTRIES_MAX, SCRUB_BYTES_MAX = 10_000, 2 << 20  # rewriting such a log takes about 20 ms
SCRUB_ROUNDS_MAX = 10  # if writes outrun this many cuts, a longer log is rewritten
SCRUB_PEERS_TIMEOUT_S = 5.0


@dataclass(eq=False, repr=False)
class Housekeeping:
    """A task in the engine's thread. It calls `wake` so that the engine commits each compaction.

    `on_compacted` receives the index and term up to which the log was compacted.

    `disk_bytes_max` lowers the size limit of the log while the disk is nearly full.
    """

    storage: Storage
    log: SqliteLog
    wake: Callable[[], None]
    _: KW_ONLY
    needed_index: Callable[[], int]
    log_entries_max: int
    log_bytes_max: int
    on_compacted: Callable[[int, int], None] = lambda index, term: None
    disk_bytes_max: Callable[[], float] = lambda: inf
    state_bytes: Callable[[], int] = lambda: 0

    async def run(self) -> None:
        """Run until cancelled."""
        checkpointed = 0
        while True:
            await trio.sleep(CHECKPOINT_EVERY_S)
            if self.storage.machine.applied_index == checkpointed:
                continue
            if not (self._is_log_full() or self.storage.is_checkpoint_due()):
                continue
            durable = await self.storage.checkpoint()
            if durable is not None:
                checkpointed = durable
            elif self._is_log_full():
                durable = await self.storage.sync_if_blocked()
            if durable is not None:
                await self._compact(durable)

    def _bytes_max(self) -> int:
        return int(min(self.log_bytes_max, self.disk_bytes_max()))

    def _is_log_full(self) -> bool:
        return len(self.log) > self.log_entries_max or self.log.kept_bytes > self._bytes_max()

    async def _compact(self, durable: int) -> None:
        log, bound_bytes = self.log, self._bytes_max()
        if not self._is_log_full():
            return
        index = min(durable, log.persisted_index)
        # keep half of the limit, so that a peer needs no snapshot after a short absence
        index = min(index, log.index_before(self.log_entries_max // 2, bound_bytes // 2))
        # `times` is the log's size as a multiple of its limit. Up to a bound, keep what peers need.
        times = max(len(log) / self.log_entries_max, log.kept_bytes / max(bound_bytes, 1))
        for_state = self.state_bytes() / LARGE_STATE_SHARE / self.log_bytes_max
        if times <= max(NEEDED_TIMES_MAX, min(for_state, LARGE_STATE_TIMES_MAX)):
            index = min(index, self.needed_index())
        # Freeing the entries holds the event loop, so a very long log is cut in several rounds.
        index = min(index, log.first.index + NEEDED_TIMES_MAX * self.log_entries_max)
        await self._cut(index, SWEEP_EVERY_S if times < 2 else SWEEP_BACKLOG_EVERY_S)

    async def scrub_log(self, index: int) -> None:
        """Remove every byte of the entries before the applied `index` from `raft.db` and its WAL.

        The file is rewritten in the event loop, so the log is first cut to a short tail. Peers that
        need older entries get a moment to catch up, and otherwise a snapshot.
        """
        log = self.log
        with trio.move_on_after(SCRUB_PEERS_TIMEOUT_S):
            while self.needed_index() < index:  # noqa: ASYNC110
                await trio.sleep(SWEEP_EVERY_S)
        rounds = 0
        while rounds < SCRUB_ROUNDS_MAX:
            durable = await self.storage.checkpoint()
            if durable is None or min(durable, log.persisted_index) < index:
                await trio.sleep(CHECKPOINT_EVERY_S)
                continue
            tail = log.index_before(SCRUB_ENTRIES_MAX // 2, SCRUB_BYTES_MAX // 2)
            target = max(index, min(tail, durable, log.persisted_index))
            step = NEEDED_TIMES_MAX * self.log_entries_max
            for each in (*range(log.first.index + step, target, step), target):
                await self._cut(each, SWEEP_BACKLOG_EVERY_S)
            is_short = len(log) <= SCRUB_ENTRIES_MAX and log.kept_bytes <= SCRUB_BYTES_MAX
            rounds = SCRUB_ROUNDS_MAX if is_short else rounds + 1
        while log.dirty:
            self.wake()
            await trio.sleep(SWEEP_BACKLOG_EVERY_S)
        log.scrub()

    async def _cut(self, index: int, pause_s: float) -> None:
        """Compact the log up to a durable index, and delete the rows before it."""
        log = self.log
        if index > log.first.index:
            log.compact(index)
            self.wake()
            self.on_compacted(index, log.first.term)
        while log.sweep(SWEEP_ROWS):
            self.wake()
            await trio.sleep(pause_s)
