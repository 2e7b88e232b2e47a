"""Run `cluster` in a fork of a fork server. This module imports only the standard library.

As a script, it stands in for the `cluster` command of a shell:

    python -I -S client.py SOCKET ARGUMENTS...
"""

import json
import os
import resource
import select
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress

NUMBER_BYTES = 4  # the server sends the pid, and then the exit code


class ForkedProcess:
    """A process in its own session, with the methods of `subprocess.Popen` that tests use."""

    def __init__(
        self,
        server: str,
        arguments: Sequence[str],
        streams: Sequence[int],
        environment: Mapping[str, str],
        cwd: str = ".",
    ) -> None:
        """`server` is the path of its socket, and `streams` become the descriptors 0, 1 and 2."""
        self.returncode: int | None = None
        request = {
            "arguments": arguments,
            "environment": dict(environment),
            "cwd": os.path.abspath(cwd),
            "files_max": resource.getrlimit(resource.RLIMIT_NOFILE),
            "umask": _read_umask(),
        }
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
            connection.connect(server)
            socket.send_fds(connection, [json.dumps(request).encode()], streams)
            self._connection = connection.detach()
        self.pid = self._read_number()

    def poll(self) -> int | None:
        with suppress(TimeoutError):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            status = select.poll()
            status.register(self._connection, select.POLLIN)
            if not status.poll(None if timeout is None else timeout * 1000):
                raise TimeoutError(f"process {self.pid} still runs after {timeout} s")
            self.returncode = self._read_number()
            os.close(self._connection)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _read_number(self) -> int:
        data = os.read(self._connection, NUMBER_BYTES)
        assert data, "the fork server has failed; --no-fork shows why"
        return int.from_bytes(data, signed=True)


def _read_umask() -> int:
    """`os.umask` would change it for a moment, also for other threads."""
    with open("/proc/self/status") as status:
        return next(int(line.split()[1], 8) for line in status if line.startswith("Umask:"))


def main() -> int:
    process = ForkedProcess(sys.argv[1], sys.argv[2:], [0, 1, 2], os.environ)

    def forward(number: int, frame: object) -> None:
        with suppress(ProcessLookupError):
            os.kill(process.pid, number)

    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, forward)
    code = process.wait()
    return code if code >= 0 else 128 - code  # as a shell reports a signal


if __name__ == "__main__":
    sys.exit(main())
