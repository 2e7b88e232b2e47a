"""A gateway process for tests."""

import json
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.client import HTTPConnection
from typing import IO, Final

from cluster.gateway.requests.route_call import PREFIX
from tests.harness.forking import Process, start_process
from tests.harness.paths import ROOT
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
) -> Iterator[Process]:
    """Run `cluster gateway`, yield it once it is serving, and check that it exits with 0."""
    reader, writer = os.pipe()
    with open(reader, "rb") as output:
        with open(writer, "wb"):  # closed here, so that the output ends with the process
            process = start_process(
                [sys.executable, "-m", *program],
                ["gateway", "--listen", listen, "--endpoints", endpoints, "--json", *options],
                environment={"PYTHONPATH": str(ROOT), **os.environ},
                stdout=writer,
                stderr=(stderr or sys.__stderr__).fileno(),
            )
        try:
            assert json.loads(output.readline())["url"].endswith(PREFIX)
            yield process
        finally:
            process.terminate()
            try:
                exit_code = process.wait(TIMEOUT_S)
            finally:
                process.kill()
        assert exit_code == 0, f"the gateway has exited with {exit_code}"
