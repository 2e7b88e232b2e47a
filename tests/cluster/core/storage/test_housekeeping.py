"""Log compaction never passes the durable state, and keeps half the limit and what peers need."""

from collections.abc import Callable
from pathlib import Path

import trio
from trio.testing import MockClock

from cluster.core.raft.log import LogEntry
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage.housekeeping import CHECKPOINT_EVERY_S, NEEDED_TIMES_MAX, Housekeeping

ENTRIES_MAX = 1000


class _Machine:
    applied_index = 1


class CheckpointedStorage:
    """Storage whose next checkpoint makes everything up to `durable` durable."""

    def __init__(self) -> None:
        self.machine = _Machine()
        self.durable: int | None = None

    def is_checkpoint_due(self) -> bool:
        return True

    async def checkpoint(self) -> int | None:
        await trio.lowlevel.checkpoint()
        return self.durable

    async def sync_if_blocked(self) -> None:
        await trio.lowlevel.checkpoint()


class GrowingLog:
    """A real log that grows, and its housekeeping."""

    def __init__(self, path: Path, needed_index: Callable[[], int], state_bytes: int = 0) -> None:
        SqliteLog.create(path)
        self.log = SqliteLog.open(path)
        self.storage = CheckpointedStorage()
        self.housekeeping = Housekeeping(
            self.storage,  # type: ignore[arg-type]
            self.log,
            lambda: None,
            needed_index=needed_index,
            log_entries_max=ENTRIES_MAX,
            log_bytes_max=1 << 30,
            state_bytes=lambda: state_bytes,
        )

    async def grow(self, last: int, durable: int | None) -> None:
        """Append and apply entries up to index `last`, then run housekeeping once."""
        for index in range(self.log.last.index + 1, last + 1):
            self.log.append(LogEntry(b"\x00put", index, 1))
        self.log.commit()
        self.storage.machine.applied_index, self.storage.durable = last, durable
        with trio.move_on_after(CHECKPOINT_EVERY_S * 1.5):
            await self.housekeeping.run()
        self.log.commit()


async def test_a_log_within_its_bound_is_left_alone(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    """The log is not compacted until it exceeds its limit."""
    growing = GrowingLog(tmp_path / "raft.db", lambda: 1 << 60)
    await growing.grow(ENTRIES_MAX, ENTRIES_MAX)
    assert growing.log.first.index == 1


async def test_compaction_keeps_half_of_the_limit(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    """A peer that was briefly down needs no snapshot, and the compacted rows are deleted."""
    growing = GrowingLog(tmp_path / "raft.db", lambda: 1 << 60)
    await growing.grow(2000, 2000)
    assert growing.log.first.index == 2000 - ENTRIES_MAX // 2
    assert not growing.log.sweep(1)


async def test_only_durable_entries_are_compacted(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    """After a power loss, the lost part of the state is rebuilt from the log."""
    growing = GrowingLog(tmp_path / "raft.db", lambda: 1 << 60)
    await growing.grow(2000, None)
    assert growing.log.first.index == 1
    await growing.grow(2001, 300)
    assert growing.log.first.index == 300


async def test_entries_that_a_connected_peer_needs_are_kept_up_to_a_limit(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    """The peer catches up without a second snapshot, but a peer that is too slow cannot fill the
    disk."""
    growing = GrowingLog(tmp_path / "raft.db", lambda: 700)
    await growing.grow(2000, 2000)
    assert growing.log.first.index == 700
    last = 700 + NEEDED_TIMES_MAX * ENTRIES_MAX + 1
    await growing.grow(last, last)
    assert growing.log.first.index == last - ENTRIES_MAX // 2


async def test_a_large_state_keeps_a_longer_log_for_a_slow_transfer(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    """The state is 80 times the log's limit, so the log may reach ten times its limits."""
    growing = GrowingLog(tmp_path / "raft.db", lambda: 100, state_bytes=80 << 30)
    await growing.grow(9 * ENTRIES_MAX, 9 * ENTRIES_MAX)
    assert growing.log.first.index == 100
    await growing.grow(11 * ENTRIES_MAX, 11 * ENTRIES_MAX)
    assert growing.log.first.index > 100
