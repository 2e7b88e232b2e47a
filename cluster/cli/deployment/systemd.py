"""Report a node's state to systemd, and keep its watchdog from firing.

The protocol is a datagram of `NAME=VALUE` lines to a Unix socket; see sd_notify(3).
"""

import socket
from collections.abc import Callable, MutableMapping
from typing import Final

import trio

from cluster.core.system.logs import NodeLog
from cluster.core.system.terminal import escape_line

POLL_STARTING_S: Final = 0.1
POLL_S: Final = 1.0
WAIT_FOR_OTHERS_POLLS: Final = 50
"""How long a started node waits for the cluster before it reports READY anyway. These are polls,
not seconds, so that the time in which it opens a large state does not count."""
CLOSE_S: Final = 30  # added to the bound of a shutdown, for closing the databases
STATUS_CHARACTERS_MAX: Final = 500  # systemd drops a message above 4 KiB


class ServiceManager:
    """The service manager that started this process."""

    def __init__(self, address: str, watchdog_s: float | None, log: NodeLog) -> None:
        self._address = "\0" + address[1:] if address.startswith("@") else address
        self._watchdog_s = watchdog_s
        self._log = log
        self._has_warned = False
        # Opened now, because descriptors may be scarce when a ping is due.
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)

    @classmethod
    def take_from(
        cls, environment: MutableMapping[str, str], pid: int, log: NodeLog
    ) -> ServiceManager | None:
        """Return the manager, if any. Remove its variables, so that no child inherits them."""
        address = environment.pop("NOTIFY_SOCKET", "")
        microseconds = environment.pop("WATCHDOG_USEC", "")
        is_ours = environment.pop("WATCHDOG_PID", str(pid)) == str(pid)
        watchdog_s = int(microseconds) / 1e6 if is_ours and microseconds.isdecimal() else None
        return cls(address, watchdog_s, log) if address else None

    async def run(
        self,
        problem: Callable[[], str | None],
        has_started: Callable[[], bool],
        stop: trio.Event,
        stop_seconds_max: int,
    ) -> None:
        """Report until `stop` is set. `problem` returns why the node is not ready.

        A node that waits for other nodes is reported as ready too. Otherwise `systemctl start`
        would hang on the first machine, and systemd would restart each node that lacks a quorum.
        """
        is_ready, polls, reported = False, 0, ""
        poll_s = min(POLL_S, self._watchdog_s / 4) if self._watchdog_s else POLL_S
        with self._socket:
            while not stop.is_set():
                found = problem()
                if has_started():
                    polls += 1
                status = f"STATUS={escape_line(found or 'ready')[:STATUS_CHARACTERS_MAX]}"
                if status != reported and self._send(status):
                    reported = status
                if not is_ready and (found is None or polls > WAIT_FOR_OTHERS_POLLS):
                    is_ready = self._send("READY=1")
                if is_ready and self._watchdog_s:  # an earlier ping would start the watchdog
                    self._send("WATCHDOG=1")
                with trio.move_on_after(poll_s if is_ready else POLL_STARTING_S):
                    await stop.wait()
            extension = f"EXTEND_TIMEOUT_USEC={(stop_seconds_max + CLOSE_S) * 1_000_000}"
            self._send(f"STOPPING=1\nSTATUS=stopping\n{extension}")

    def _send(self, message: str) -> bool:
        """Send a message without blocking, and return whether that succeeded."""
        try:
            self._socket.sendto(message.encode(errors="replace"), self._address)
        except OSError as error:
            if not self._has_warned:
                self._log.warning("cannot notify systemd through NOTIFY_SOCKET", reason=str(error))
            self._has_warned = True
            return False
        return True
