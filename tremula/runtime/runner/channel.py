"""The socket from a child process for user code to its supervisor (a worker or a node).

`protocol` lists the messages. If the user's code forks, the fork's messages are dropped, because
they would interleave with those of this process.
"""

import os
import threading
from contextlib import suppress
from queue import SimpleQueue
from typing import Any

from tremula.runtime.processes.frames import FrameReader, pack
from tremula.runtime.runner import protocol


class Channel:
    """Any thread of this process may send, but not its forks."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        os.set_inheritable(descriptor, False)
        self.is_in_fork = False
        os.register_at_fork(after_in_child=self._note_fork)
        self._reader = FrameReader(protocol.REQUEST_BYTES_MAX)
        self._unread: list[tuple[Any, ...]] = []
        self._lock = threading.RLock()  # a signal handler may log
        self._pending: SimpleQueue[bytes] = SimpleQueue()
        self._has_writer = threading.Lock()  # acquired once

    def _note_fork(self) -> None:
        self.is_in_fork = True

    def receive(self) -> list[tuple[Any, ...]]:
        """Wait for messages. Return none if the supervisor is gone."""
        if self._unread:
            messages, self._unread = self._unread, []
            return messages
        with suppress(ConnectionError):
            while data := os.read(self.descriptor, protocol.READ_BYTES):
                if messages := list(self._reader.feed(data)):
                    return messages
        return []

    def wait_for(self, kind: int) -> bool:
        """Wait for messages, and leave them unread. Return whether the first is of this kind."""
        self._unread = self.receive()
        return bool(self._unread) and self._unread[0][0] == kind

    def send(self, *message: object) -> None:
        self.write(pack(*message))

    def write(self, frame: bytes) -> None:
        if not self.is_in_fork:
            with self._lock:
                while frame:
                    frame = frame[os.write(self.descriptor, frame) :]

    def write_soon(self, frame: bytes) -> None:
        """Queue a frame for a writer thread, which sends all queued frames at once. Hot path.

        That saves the supervisor a read for each message.
        """
        self._pending.put(frame)
        if self._has_writer.acquire(blocking=False):
            threading.Thread(target=self._write_pending, name="tremula-writer", daemon=True).start()

    def _write_pending(self) -> None:
        try:
            while True:
                first = self._pending.get()
                others = [self._pending.get() for _ in range(self._pending.qsize())]
                self.write(b"".join([first, *others]))
        finally:
            os._exit(1)  # the supervisor is gone, or the code has closed the descriptor
