"""A thread pool for a process that runs several sync hooks or jobs at a time.

No attempt may wait for another that blocks, but a thread switch for each would be slow. So before a
thread starts an attempt, it wakes one more thread for the rest of the queue. That thread gets the
GIL only if the attempt blocks or takes long. Otherwise the first thread empties the queue itself.
"""

import threading
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue

Work = Callable[[], object]


class Threads:
    """Prefers the main thread, because only there a signal interrupts a blocking call."""

    def __init__(self) -> None:
        self.is_used = False
        self._waiting: deque[Work] = deque()
        self._for_main: SimpleQueue[Work | None] = SimpleQueue()
        self._for_others: SimpleQueue[None] = SimpleQueue()
        self._lock = threading.Lock()
        self._is_main_idle = True
        self._others_idle = 0
        self._is_waking = False  # a thread was woken, and has not reached the queue yet

    def submit(self, work: Work) -> None:
        """Queue work for any thread. Hot path."""
        self.is_used = True
        self._waiting.append(work)
        self._wake_one()

    def submit_to_main(self, work: Work) -> None:
        self._for_main.put(work)

    def serve_as_main(self) -> None:
        """Lend this thread until `release_main`."""
        while work := self._for_main.get():
            work()

    def release_main(self) -> None:
        self._for_main.put(None)

    def _wake_one(self) -> None:
        with self._lock:
            if self._is_waking:
                return
            self._is_waking = True
            if self._is_main_idle:
                self._is_main_idle = False
                return self._for_main.put(self._work_in_main)
            if self._others_idle:
                self._others_idle -= 1
                return self._for_others.put(None)
        threading.Thread(target=self._serve, name="tremula-attempt", daemon=True).start()

    def _work_in_main(self) -> None:
        self._work()
        self._is_main_idle = True

    def _serve(self) -> None:
        while True:
            self._work()
            with self._lock:
                self._others_idle += 1
            self._for_others.get()

    def _work(self) -> None:
        self._is_waking = False
        while True:
            try:
                work = self._waiting.popleft()
            except IndexError:
                return
            if self._waiting and not self._is_waking:
                self._wake_one()
            work()
