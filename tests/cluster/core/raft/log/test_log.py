"""The Raft log, tested on both `raft.db` and the simulated disk, and against a model."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.core.raft.log import LogEntry
from simulation.core.disk import FIRST_ENTRY
from tests.cluster.core.raft.log.log_disks import LogDisk, SimulatedDisk, SqliteDisk, content, fill


@pytest.fixture(params=["sqlite", "simulated"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[LogDisk]:
    disk = SqliteDisk(tmp_path) if request.param == "sqlite" else SimulatedDisk()
    yield disk
    disk.close()


def test_a_new_log_has_only_the_initial_entry(disk: LogDisk) -> None:
    """A new log has only the initial entry, no term or vote, and nothing to write."""
    assert content(disk.log) == (0, None, [FIRST_ENTRY])
    assert (disk.log.first, disk.log.last, len(disk.log)) == (FIRST_ENTRY, FIRST_ENTRY, 1)
    assert disk.log.persisted_index == 1
    assert not disk.log.dirty


def test_an_entry_is_persisted_by_the_commit_after_it(disk: LogDisk) -> None:
    """An appended entry is visible immediately and durable after the next commit."""
    log = disk.log
    fill(log, 2, 4)
    assert (log.last.index, log.persisted_index, log.dirty) == (4, 1, True)
    log.commit()
    assert (log.persisted_index, log.dirty) == (4, False)
    assert disk.lose_power().last == LogEntry(b"\x00command 4 of term 1", 4, 1)
    assert disk.log.persisted_index == 4


def test_nothing_survives_without_a_commit(disk: LogDisk) -> None:
    """A power loss discards all uncommitted entries, truncations, terms, votes and notes."""
    log = disk.log
    fill(log, 2, 5)
    log.set_term(1, "a")
    log.set_meta("installing", 3)
    log.commit()
    before = content(log)

    log.truncate(4)
    fill(log, 4, 9, term=2)
    log.compact(3)
    log.set_term(2, "b")
    log.set_meta("installing", None)
    found = disk.lose_power()
    assert content(found) == before
    assert found.get_meta("installing") == 3


def test_a_commit_persists_all_changes_together(disk: LogDisk) -> None:
    """Any mix of changes before a commit survives a power loss together."""
    log = disk.log
    fill(log, 2, 5)
    log.set_term(3, None)
    log.truncate(4)
    fill(log, 4, 6, term=3)
    log.set_term(3, "c")
    log.compact(3)
    log.set_meta("installing", 7)
    log.commit()
    expected = content(log)
    found = disk.lose_power()
    assert content(found) == expected
    assert [entry.index for entry in expected[2]] == [3, 4, 5, 6]
    assert found.get_meta("installing") == 7


def test_a_term_is_dirty_until_it_is_on_disk(disk: LogDisk) -> None:
    """`term_dirty` is set until the commit, because a leader must not send entries before then."""
    fill(disk.log, 2, 2)
    assert not disk.log.term_dirty
    disk.log.set_term(4, "b")
    assert (disk.log.term, disk.log.voted_for, disk.log.term_dirty) == (4, "b", True)
    disk.log.commit()
    assert not disk.log.term_dirty
    found = disk.lose_power()
    assert (found.term, found.voted_for) == (4, "b")


def test_truncation_lowers_the_persisted_index(disk: LogDisk) -> None:
    """Truncation lowers `persisted_index`, because the replacement entries are not yet durable."""
    log = disk.log
    fill(log, 2, 6)
    log.commit()
    log.truncate(4)
    fill(log, 4, 4, term=2)
    assert (log.last.index, log.persisted_index) == (4, 3)
    log.commit()
    assert log.persisted_index == 4
    assert disk.lose_power().last.term == 2


def test_compaction_moves_the_base(disk: LogDisk) -> None:
    """Compaction keeps the base entry, so that the next entry can be checked against it."""
    log = disk.log
    fill(log, 2, 9)
    log.commit()
    whole = log.kept_bytes
    log.compact(6)
    log.compact(6)
    assert (log.first.index, log.last.index, len(log)) == (6, 9, 4)
    assert log.get(5) is None
    assert log.slice(5, 9, 1 << 20) == []
    assert log.kept_bytes == sum(len(entry.command) for entry in content(log)[2]) < whole
    log.commit()
    fill(log, 10, 10)
    log.commit()
    assert [entry.index for entry in content(disk.lose_power())[2]] == [6, 7, 8, 9, 10]


def test_a_reset_replaces_the_log_with_a_new_base(disk: LogDisk) -> None:
    """A reset makes the snapshot's last entry the base, whether the log was shorter or longer."""
    log = disk.log
    fill(log, 2, 4)
    log.commit()
    for base in (LogEntry(b"", 100, 7), LogEntry(b"", 50, 8)):
        log.reset(base)
        assert (log.first, log.last, log.persisted_index, log.kept_bytes) == (
            base,
            base,
            base[1],
            0,
        )
        fill(log, base[1] + 1, base[1] + 2, term=8)
        log.commit()
        log = disk.lose_power()
        assert [entry.index for entry in content(log)[2]] == list(range(base[1], base[1] + 3))


def test_slices_are_bounded(disk: LogDisk) -> None:
    """A slice is bounded by count and bytes, but returns an oversized entry on its own."""
    log = disk.log
    for index in range(2, 8):
        log.append(LogEntry(bytes(100), index, 1))
    assert [entry.index for entry in log.slice(3, 2, 1 << 20)] == [3, 4]
    assert [entry.index for entry in log.slice(3, 9, 250)] == [3, 4]
    assert [entry.index for entry in log.slice(3, 9, 1)] == [3]
    assert log.slice(8, 9, 1 << 20) == []


def test_index_before_respects_count_and_bytes(disk: LogDisk) -> None:
    """`index_before` returns the compaction point that keeps at most the given entries and
    bytes."""
    log = disk.log
    for index in range(2, 12):
        log.append(LogEntry(bytes(100), index, 1))
    assert log.index_before(4, 1 << 20) == 7
    assert log.index_before(100, 300) == 8
    assert log.index_before(100, 1 << 20) == 1


def test_invalid_calls_raise_before_writing(disk: LogDisk) -> None:
    """A gap, a truncation of the base or an invalid compaction index raises before any write."""
    log = disk.log
    fill(log, 2, 5)
    log.compact(3)
    log.commit()
    with pytest.raises(AssertionError, match="gap"):
        fill(log, 7, 7)
    with pytest.raises(AssertionError, match="base"):
        log.truncate(3)
    for index in (2, 6):
        with pytest.raises(AssertionError, match="not in the log"):
            log.compact(index)
    assert not log.dirty


STEPS = st.lists(
    st.tuples(
        st.sampled_from(
            ("append", "append", "append", "truncate", "compact", "reset", "term", "commit", "lose")
        ),
        st.integers(0, 5),
    ),
    max_size=25,
)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sqlite", "simulated"])
@settings(max_examples=40)
@given(steps=STEPS)
def test_both_logs_behave_like_a_list(kind: str, steps: list[tuple[str, int]]) -> None:
    """Both logs match a list model under any sequence of changes, commits and power losses."""
    with tempfile.TemporaryDirectory() as folder:
        disk: LogDisk = SqliteDisk(Path(folder)) if kind == "sqlite" else SimulatedDisk()
        entries, term = [FIRST_ENTRY], 0
        durable = ([FIRST_ENTRY], 0)
        for step, number in steps:
            log = disk.log
            first, last = entries[0].index, entries[-1].index
            inside = min(first + number, last)
            if step == "append":
                entry = LogEntry(b"\x00" + bytes([number]) * number, last + 1, number)
                log.append(entry)
                entries = [*entries, entry]
            elif step == "truncate" and inside > first:
                log.truncate(inside)
                entries = [e for e in entries if e.index < inside]
            elif step == "compact":
                log.compact(inside)
                entries = [e for e in entries if e.index >= inside]
            elif step == "reset":
                entries = [LogEntry(b"", first + 2 * number, number)]
                log.reset(entries[0])
            elif step == "term":
                term += 1
                log.set_term(term, str(term))
            elif step == "commit":
                log.commit()
                durable = (entries, term)
            elif step == "lose":
                disk.lose_power()
                entries, term = durable
            assert content(disk.log) == (term, str(term) if term else None, entries)
            assert disk.log.kept_bytes == sum(len(entry.command) for entry in entries)
        disk.close()
