"""Commands read all of their input, or refuse it and name the limit."""

import array
import fcntl
import os
import select
import subprocess
import sys
import termios
from pathlib import Path

import pytest
from typer.testing import CliRunner

from cluster.cli.app import app
from tests.harness.cli_node import run
from tremula.client.blocking import open_client
from tremula.limits.keys import VALUE_BYTES_MAX
from tremula.values.encoding import shorten

CLUSTER = [sys.executable, "-m", "cluster.cli"]


@pytest.mark.parametrize(
    "command",
    ["kv put k", "pub t", "job submit q n", "request send t", "request answer 1", "dlq edit g 1",
     "hook trigger hooks.system.node_started"],
)  # fmt: skip
def test_a_payload_above_the_limit_is_refused(endpoint: str, command: str) -> None:
    """The first megabyte alone would be valid JSON."""
    payload = "{}" + " " * VALUE_BYTES_MAX + "x"
    refused = run(*command.split(), "-", "--json", "--endpoints", endpoint, stdin=payload)
    assert refused.code == 1
    assert "limit_exceeded" in refused.out + refused.err
    assert f"larger than {VALUE_BYTES_MAX} bytes" in refused.out + refused.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "first", "rest"),
    [("kv put slow -", b"a", b"b"), ("kv import - --format csv", b"key,value\nslow,a", b"b\n")],
    ids=["put", "import"],
)
def test_a_pause_on_a_non_blocking_pipe_is_not_end_of_file(
    endpoint: str, command: str, first: bytes, rest: bytes
) -> None:
    """The rest is written only when the command has drained the pipe and waits, or has exited."""
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    os.write(writing, first)
    arguments = [*CLUSTER, *command.split(), "--endpoints", endpoint]
    with subprocess.Popen(arguments, stdin=reading, stdout=subprocess.DEVNULL) as process:
        unread = array.array("i", [1])
        while process.poll() is None and (unread[0] or not os.get_blocking(reading)):
            fcntl.ioctl(reading, termios.FIONREAD, unread)
            select.select([], [], [], 0.01)
        os.write(writing, rest)
        os.close(writing)
    os.close(reading)
    assert process.returncode == 0
    assert run("kv", "get", "slow", "--endpoints", endpoint).out == "ab\n"
    run("kv", "delete", "slow", "--endpoints", endpoint)


@pytest.mark.slow
def test_job_command_output_is_never_truncated(endpoint: str) -> None:
    """A result that is too large is reported in the job's log with its real size."""
    arguments = [*CLUSTER, "job", "work", "--endpoints", endpoint, "echo", "--", "sh", "-c"]
    arguments.append('cat; [ "$TREMULA_JOB_NAME" != large ] || head -c 1048576 /dev/zero')
    worker = subprocess.Popen(arguments, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    with worker, open_client(endpoint) as client:
        try:
            large = client.submit("echo", "large", b"[1]")
            assert large.wait(timeout="60s") is None
            assert "printed 1048579 bytes, the limit is 1048576" in large.info()["log"]
            assert client.submit("echo", "long", b"x" * 70_000).wait(timeout="60s") == "x" * 70_000
            assert client.submit("echo", "price", b'{"price": 10.50}').wait(timeout="60s") == {
                "price": 10.5
            }
            binary = client.submit("echo", "binary", b"\xff\x00\xfe")
            wait = ["job", "wait", "echo", str(binary.id), "--endpoints", endpoint]
            assert CliRunner().invoke(app, wait).stdout_bytes == b"\xff\x00\xfe"
        finally:
            worker.terminate()


def test_an_oversized_handlers_file_is_rejected(tmp_path: Path) -> None:
    """Its first megabyte alone would be valid."""
    file = tmp_path / "handlers.toml"
    file.write_text("handlers = []\n" + "#" * (1 << 20) + "\nnot toml")
    refused = run("hook", "validate", str(file))
    assert refused.code != 0
    assert "larger than 1048576 bytes" in refused.out + refused.err


def test_a_truncated_diagnostic_ends_with_an_ellipsis() -> None:
    """The ellipsis counts toward the limit, and no character is split."""
    assert [shorten(text, 6) for text in ("ééé", "éééé", "\ud800")] == ["ééé", "é...", "?"]
