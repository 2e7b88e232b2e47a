"""What a node prints when nobody reads it, or when it cannot be stored."""

from __future__ import annotations

import io
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from cluster.node.nonblocking_output import WAITING_BYTES_MAX, NonBlockingStream, NonBlockingStreams

LINE = b"x" * 99 + b"\n"
MANY = 3 * WAITING_BYTES_MAX // len(LINE)
PRINTING = """
import sys
from cluster.node.nonblocking_output import NonBlockingStreams
outlets = NonBlockingStreams()
for number in range(100):
    print("to nobody")
    print("to nobody", file=sys.stderr)
open(sys.argv[1], "w").write(str(outlets.lost))
sys.exit(7)
"""


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    """Its reading and its writing end."""
    ends = os.pipe()
    yield ends
    for end in ends:
        try:
            os.close(end)
        except OSError:
            pass  # the test has closed it


def test_a_reader_that_does_not_read_holds_nobody_up(pipe: tuple[int, int]) -> None:
    """What fits waits for it and arrives in order and whole; the rest is counted."""
    outlet = NonBlockingStream(pipe[1])
    for _ in range(MANY):
        assert outlet.write(LINE) == len(LINE)
    assert 0 < outlet.lost < MANY
    received = b""
    while not outlet.go_on():
        received += os.read(pipe[0], 1 << 20)
    outlet.write(b"end\n")
    while not received.endswith(b"end\n"):
        received += os.read(pipe[0], 1 << 20)
    assert received == LINE * (MANY - outlet.lost) + b"end\n"


def test_lines_without_a_reader_are_counted(pipe: tuple[int, int]) -> None:
    """Writing into a pipe whose reader has ended is no error."""
    outlet = NonBlockingStream(pipe[1])
    os.close(pipe[0])
    outlet.write(LINE)
    outlet.write(LINE + LINE)
    assert outlet.lost == 3
    assert "gone" in outlet.problem


async def test_what_was_lost_is_told_when_somebody_reads_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """Once, and not to nobody: that would be another lost line each time."""
    path = tmp_path / "fifo"
    os.mkfifo(path)
    reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    with path.open("w") as writer:
        monkeypatch.setattr(sys, "stderr", writer)
        monkeypatch.setattr(sys, "stdout", io.StringIO())
        outlets = NonBlockingStreams()
        told: list[tuple[int, str]] = []
        os.close(reader)
        print("one\ntwo", file=sys.stderr)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(outlets.run, lambda *facts: told.append(facts))
            await trio.sleep(5)
            assert told == []
            reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            await trio.sleep(5)
            assert told == [(2, "its reader has gone")]
            nursery.cancel_scope.cancel()
        os.close(reader)
        outlets.end()


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="only Linux has such a disk")
def test_lines_wait_for_room_on_the_disk() -> None:
    """They are lost only when there are too many."""
    disk = os.open("/dev/full", os.O_WRONLY)
    outlet = NonBlockingStream(disk)
    outlet.write(LINE)
    assert (outlet.lost, outlet.problem) == (0, "No space left on device")
    for _ in range(MANY):
        outlet.write(LINE)
    assert MANY // 2 < outlet.lost < MANY
    os.close(disk)


@pytest.mark.parametrize("streams", [">&- 2>&-", "> /dev/full 2>&1", "2>&1 | true"])
def test_a_program_that_prints_to_nobody_goes_on(streams: str, tmp_path: Path) -> None:
    """Both of its streams may be closed, full or without a reader: it ends by its own exit code."""
    script = f'{{ "$0" -c "$1" "$2"; echo $? > "$2.code"; }} {streams}'
    command = ["sh", "-c", script, sys.executable, PRINTING, str(tmp_path / "lost")]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as program:
        program.wait(30)
    assert (tmp_path / "lost.code").read_text() == "7\n"
    assert int((tmp_path / "lost").read_text()) >= 0
