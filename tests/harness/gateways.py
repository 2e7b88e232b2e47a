"""A gateway process for tests."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.client import HTTPConnection
from typing import IO, Final

from cluster.gateway.requests.route_call import PREFIX
from tests.harness.cleanup import kill_at_exit
from tests.harness.ports import free_port_numbers

TIMEOUT_S: Final = 30


@contextmanager
def running_gateway(endpoints: str, port: int | None = None) -> Iterator[int]:
    """Run a gateway in front of a cluster, yield its port, and check that it stops gracefully."""
    (port,) = [port] if port else free_port_numbers(1)
    with gateway_process(endpoints, f"127.0.0.1:{port}") as process:
        yield port
        connection = HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
        connection.request("GET", f"{PREFIX}/events/stream")
        stream = connection.getresponse()
        process.terminate()
        assert b"retry: " in stream.read()  # a clean end, with a reconnect delay
        connection.close()


@contextmanager
def gateway_process(
    endpoints: str,
    listen: str,
    *options: str,
    stderr: IO[bytes] | None = None,
    program: Sequence[str] = ("cluster.cli",),
) -> Iterator[subprocess.Popen[bytes]]:
    """Run `cluster gateway`, yield it once it is serving, and check that it exits with 0."""
    command = [
        sys.executable, "-m", *program, "gateway", "--listen", listen,
        "--endpoints", endpoints, "--json", *options,
    ]  # fmt: skip
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=stderr, start_new_session=True
    ) as process:
        kill_at_exit(process.pid)
        try:
            assert process.stdout is not None
            assert json.loads(process.stdout.readline())["url"].endswith(PREFIX)
            yield process
        finally:
            process.terminate()
        assert process.wait(TIMEOUT_S) == 0
