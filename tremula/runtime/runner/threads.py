"""The threads for the sync attempts of a shared runner.

No attempt waits for another that blocks. Each thread first wakes the next one, which gets the GIL
only if this one waits or takes long, so that quick attempts share a thread.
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
        self._is_waking = False

    def submit(self, work: Work) -> None:
        """Hot path."""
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
