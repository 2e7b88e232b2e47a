"""Tests for a node's output when it has no reader or cannot be stored."""

import io
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from cluster.core.node.nonblocking_output import (
    WAITING_BYTES_MAX,
    NonBlockingStream,
    NonBlockingStreams,
)

LINE = b"x" * 99 + b"\n"
MANY = 3 * WAITING_BYTES_MAX // len(LINE)
PRINTING = """
import sys
from cluster.core.node.nonblocking_output import NonBlockingStreams
outlets = NonBlockingStreams()
for number in range(100):
    print("to nobody")
    print("to nobody", file=sys.stderr)
open(sys.argv[1], "w").write(str(outlets.lost))
sys.exit(7)
"""


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    """Return the read and write ends of a pipe."""
    ends = os.pipe()
    yield ends
    for end in ends:
        try:
            os.close(end)
        except OSError:
            pass  # the test has closed it


def test_a_stalled_reader_does_not_block_the_writer(pipe: tuple[int, int]) -> None:
    """Lines that fit in the buffer arrive whole and in order, and the rest are counted as lost."""
    stream = NonBlockingStream(pipe[1])
    for _ in range(MANY):
        assert stream.write(LINE) == len(LINE)
    assert 0 < stream.lost < MANY
    received = b""
    while not stream.write_pending():
        received += os.read(pipe[0], 1 << 20)
    stream.write(b"end\n")
    while not received.endswith(b"end\n"):
        received += os.read(pipe[0], 1 << 20)
    assert received == LINE * (MANY - stream.lost) + b"end\n"


def test_lines_without_a_reader_are_counted(pipe: tuple[int, int]) -> None:
    """Writing to a pipe whose reader has exited is not an error."""
    stream = NonBlockingStream(pipe[1])
    os.close(pipe[0])
    stream.write(LINE)
    stream.write(LINE + LINE)
    assert stream.lost == 3
    assert "closed the pipe" in stream.problem


async def test_lost_lines_are_reported_when_a_reader_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """The loss is reported once, and only with a reader, because the report would be lost too."""
    path = tmp_path / "fifo"
    os.mkfifo(path)
    reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    with path.open("w") as writer:
        monkeypatch.setattr(sys, "stderr", writer)
        monkeypatch.setattr(sys, "stdout", io.StringIO())
        streams = NonBlockingStreams()
        reports: list[tuple[int, str]] = []
        os.close(reader)
        print("one\ntwo", file=sys.stderr)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(streams.run, lambda *details: reports.append(details))
            await trio.sleep(5)
            assert reports == []
            reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            await trio.sleep(5)
            assert reports == [(2, "the reader closed the pipe")]
            nursery.cancel_scope.cancel()
        os.close(reader)
        streams.final_flush()


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="only Linux has such a disk")
def test_lines_are_buffered_while_the_disk_is_full() -> None:
    """Lines are lost only when the buffer is full."""
    disk = os.open("/dev/full", os.O_WRONLY)
    stream = NonBlockingStream(disk)
    stream.write(LINE)
    assert (stream.lost, stream.problem) == (0, "No space left on device")
    for _ in range(MANY):
        stream.write(LINE)
    assert MANY // 2 < stream.lost < MANY
    os.close(disk)


@pytest.mark.slow
@pytest.mark.parametrize("streams", [">&- 2>&-", "> /dev/full 2>&1", "2>&1 | true"])
def test_a_program_survives_unusable_output_streams(streams: str, tmp_path: Path) -> None:
    """With both streams closed, full or unread, the program still exits with its own code."""
    script = f'{{ "$0" -c "$1" "$2"; echo $? > "$2.code"; }} {streams}'
    command = ["sh", "-c", script, sys.executable, PRINTING, str(tmp_path / "lost")]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as program:
        program.wait(30)
    assert (tmp_path / "lost.code").read_text() == "7\n"
    assert int((tmp_path / "lost").read_text()) >= 0
