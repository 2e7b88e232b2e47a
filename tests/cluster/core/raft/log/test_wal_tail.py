"""`raft.db-wal` after kill -9 or a power loss: synced data is intact, or its loss is detected."""

import shutil
import struct
from pathlib import Path
from random import Random

import pytest

from cluster.core.raft.log import CorruptLog, LogEntry
from cluster.core.raft.sqlite_log import SqliteLog
from tests.cluster.core.raft.log.log_disks import Content, SqliteDisk, content, fill
from tests.simulation.mutants.mutant import edit

HEADER, FRAME = 32, 24 + 4096
STRADDLING = 42
"""This frame, and every 64th after it, has its commit field and salts in different sectors."""

MIXED = [1, 1, 12, 1, 30, 2, 12, 12]
SINGLE = [100, *[1] * 15]  # the last two are frames 42 and 43
WIDE = [100, 1, 72, 4]  # frame 42 ends the next-to-last transaction


def written(folder: Path, sizes: list[int], *, used_before: bool = False) -> tuple[Path, Content]:
    """Create a killed node's log, with one transaction of 700-byte entries for each size."""
    disk = SqliteDisk(folder)
    if used_before:  # leave frames from before a checkpoint in the file
        fill(disk.log, 2, 2000)
        disk.log.commit()
        disk.log._connection.wal_checkpoint()
    for size in sizes:
        last = disk.log.last.index
        for index in range(last + 1, last + 1 + size):
            disk.log.append(LogEntry(bytes([index % 251]) * 700, index, 1))
        disk.log.commit()
    killed = folder / "killed"
    shutil.copytree(disk.path.parent, killed)
    expected = content(disk.log)
    disk.close()
    return killed / "raft.db", expected


def transactions(wal: bytes) -> list[range]:
    """Return each transaction's frame numbers, from 1, while the salts match the file header."""
    found: list[range] = []
    begin = 1
    for number in range(1, (len(wal) - HEADER) // FRAME + 1):
        offset = HEADER + (number - 1) * FRAME
        if wal[offset + 8 : offset + 16] != wal[16:24]:
            break
        if wal[offset + 4 : offset + 8] != bytes(4):
            found.append(range(begin, number + 1))
            begin = number + 1
    return found


def reopened(path: Path, wal: bytes) -> Content | None:
    """Open a copy with this write-ahead log, and return its content or None if it is rejected.

    A rejection must leave the file unchanged and repeat on the next open.
    """
    copy = path.parent.with_name("copy") / path.name
    copy.parent.mkdir()
    shutil.copy(path, copy)
    copy.with_name("raft.db-wal").write_bytes(wal)
    try:
        log = SqliteLog.open(copy)
    except CorruptLog:
        assert copy.with_name("raft.db-wal").read_bytes() == wal
        with pytest.raises(CorruptLog, match=r"raft\.db-wal does not hold what had been synced"):
            SqliteLog.open(copy)
        return None
    else:
        found = content(log)
        log.close()
        return found
    finally:
        shutil.rmtree(copy.parent)


def flipped(data: bytes, position: int, mask: int) -> bytes:
    return data[:position] + bytes([data[position] ^ mask]) + data[position + 1 :]


@pytest.mark.slow
@pytest.mark.parametrize("used_before", [False, True])
@pytest.mark.parametrize(
    "sizes",
    [MIXED, SINGLE, pytest.param(WIDE, marks=pytest.mark.full)],
    ids=["mixed", "single", "wide"],
)
def test_a_flip_before_the_last_transaction_is_noticed(
    tmp_path: Path, sizes: list[int], used_before: bool
) -> None:
    """A flipped byte in any frame rejects the log, except that the last transaction may just be
    lost."""
    path, expected = written(tmp_path, sizes, used_before=used_before)
    wal = path.with_name("raft.db-wal").read_bytes()
    assert reopened(path, wal) == expected
    found = transactions(wal)
    assert len(found) == len(sizes)
    random = Random(1)
    in_page = [24, 24 + random.randrange(4096), 24 + 3700, FRAME - 1]
    for frames in found:
        # damage is hardest to detect in the last two, so flip every header byte
        header = range(24) if frames in found[-2:] else range(1, 24, 4)
        for number in frames:
            for place in [*header, *in_page]:
                position = HEADER + (number - 1) * FRAME + place
                # without its commit field, a transaction looks like the start of the next
                mask = wal[position] or random.randrange(1, 256)
                after = reopened(path, flipped(wal, position, mask))
                if frames is found[-1]:
                    assert after is None or after[2] == expected[2][: -sizes[-1]]
                else:
                    assert after is None, f"byte {place} of frame {number} with mask {mask}"


@pytest.mark.slow
def test_a_flip_in_the_header_of_the_file_is_noticed(tmp_path: Path) -> None:
    """A flipped byte in the file header is detected, because SQLite would ignore the whole file."""
    for sizes in ([3, 4, 5], [1]):
        folder = tmp_path / str(len(sizes))
        folder.mkdir()
        path, _ = written(folder, sizes)
        wal = path.with_name("raft.db-wal").read_bytes()
        for position in range(HEADER):
            for mask in (1, 0x80, 0xFF):
                assert reopened(path, flipped(wal, position, mask)) is None


@pytest.mark.parametrize("sizes", [SINGLE, WIDE], ids=["single", "wide"])
def test_the_test_data_covers_the_straddling_frame(tmp_path: Path, sizes: list[int]) -> None:
    """The test data ends its next-to-last transaction with a frame header that spans two
    sectors."""
    assert (HEADER + (STRADDLING - 1) * FRAME + 8) % 512 == 0
    path, _ = written(tmp_path, sizes)
    found = transactions(path.with_name("raft.db-wal").read_bytes())
    assert found[-2][-1] == STRADDLING


@pytest.mark.slow
def test_a_torn_last_transaction_is_accepted(tmp_path: Path) -> None:
    """Whichever sectors of the last transaction are missing, all earlier transactions survive."""
    for used_before in (False, True):
        folder = tmp_path / str(used_before)
        folder.mkdir()
        path, expected = written(folder, [20, 30, 150], used_before=used_before)
        wal = path.with_name("raft.db-wal").read_bytes()
        last = transactions(wal)[-1]
        assert STRADDLING in last
        begin, end = HEADER + (last[0] - 1) * FRAME, HEADER + last[-1] * FRAME
        before = bytearray(wal)
        for number in last:  # stale frames: different salts, and each one ends a transaction
            offset = HEADER + (number - 1) * FRAME
            rest = Random(number).randbytes(FRAME - 8)
            before[offset : offset + FRAME] = struct.pack(">II", number, 9) + rest
        for seed in range(150):
            random = Random(seed)
            share = random.choice([0.02, 0.5, 0.98])
            torn = bytearray(wal)
            for sector in range(begin // 512, end // 512 + 1):
                if random.random() < share or sector == begin // 512:
                    span = slice(max(begin, sector * 512), min(end, sector * 512 + 512))
                    torn[span] = before[span] if used_before else bytes(len(torn[span]))
            if random.random() < 0.3:
                del torn[random.randrange(begin, end) :]
            after = reopened(path, bytes(torn))
            assert after is not None
            assert after[2] == expected[2][:-150]


def test_a_preallocated_file_is_recovered_and_checked(tmp_path: Path) -> None:
    """Commits do not enlarge it, and its zeros hide neither transactions nor damage."""
    disk = SqliteDisk(tmp_path)
    file = disk.path.with_name("raft.db-wal")
    disk.log.preallocate()
    zeros = file.read_bytes()
    assert reopened(disk.path, zeros) == content(disk.log)
    for index in range(2, 200):
        fill(disk.log, index, index)
        disk.log.commit()
    wal = file.read_bytes()
    assert len(wal) == len(zeros)
    assert reopened(disk.path, wal) == content(disk.log)
    assert reopened(disk.path, flipped(wal, HEADER + FRAME - 1, 1)) is None
    torn = wal[: HEADER + transactions(wal)[-1][-1] * FRAME - 512].ljust(len(wal), b"\0")
    assert reopened(disk.path, torn)[2] == content(disk.log)[2][:-1]
    disk.log.preallocate()
    is_unchanged = file.read_bytes() == wal  # in CI, pytest would diff megabytes for minutes
    assert is_unchanged
    disk.close()


def test_opening_removes_a_torn_transaction(tmp_path: Path) -> None:
    """Opening removes a torn transaction, or its remains could follow a shorter torn one later."""
    path, expected = written(tmp_path, [3, 60])
    wal = path.with_name("raft.db-wal")
    first = transactions(wal.read_bytes())[-1][0]
    wal.write_bytes(flipped(wal.read_bytes(), HEADER + (first - 1) * FRAME + 500, 1))
    log = SqliteLog.open(path)
    assert content(log)[2] == expected[2][:-60]
    fill(log, log.last.index + 1, log.last.index + 1)
    log.commit()
    left = wal.read_bytes()
    log.close()
    assert len(transactions(left)) == 1
    assert len(left) == HEADER + FRAME * len(transactions(left)[0])


@pytest.mark.parametrize("wal", [b"", b"\0" * 5, bytes(HEADER), bytes(3 * FRAME), b"torn"])
def test_a_file_without_frames_is_not_corrupt(tmp_path: Path, wal: bytes) -> None:
    """A write-ahead log without a valid frame is accepted, because its header was never synced."""
    SqliteLog.create(tmp_path / "0.db")
    path = tmp_path / "there" / "raft.db"
    path.parent.mkdir()
    shutil.copy(tmp_path / "0.db", path)
    assert reopened(path, wal) is not None


def test_preallocation_that_overwrites_the_log_is_caught(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The zeros must follow the transactions that the file already has. The simulator cannot
    observe this planted bug, because it does not preallocate files."""
    edit("zeros_overwrite_the_log", SqliteLog.preallocate, '"ab"', '"r+b"')(monkeypatch)
    with pytest.raises(AssertionError):
        test_a_preallocated_file_is_recovered_and_checked(tmp_path)
