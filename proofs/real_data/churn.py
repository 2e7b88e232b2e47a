"""Writers that change a few keys many times during the import, to test ordering per key.

Each writer waits for every response before it continues, even while nodes fail. Every acknowledged
change must appear in the log exactly once and in order.
"""

from collections.abc import Callable
from typing import Final

import trio

from proofs.real_data.packages import History, digest
from tests.harness.waiting import until
from tremula.client import TrioClient

PREFIX: Final = "churn/"
KEYS: Final = 20
STEP_S: Final = 600.0  # the import as a whole has a tighter timeout


class Churn:
    """Puts, overwrites and deletes of `KEYS` keys, spread over the time of the import."""

    def __init__(self, client: TrioClient, rounds: int, progress: Callable[[], float]) -> None:
        """`progress` returns the import's progress from 0 to 1, which paces the rounds."""
        self.history: History = {f"{PREFIX}{number}": [] for number in range(KEYS)}
        self.longest_wait_s = 0.0
        self._client = client
        self._rounds = rounds
        self._progress = progress

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for key in self.history:
                nursery.start_soon(self._write, key)

    async def _write(self, key: str) -> None:
        for number in range(self._rounds):
            await self._wait_for_progress(number / self._rounds)
            for change in ("first", "second", None):
                began = trio.current_time()
                if change is None:
                    await self._client.delete(key)
                    self.history[key].append(None)
                else:
                    value = f"{change} of round {number}".encode()
                    await self._client.put(key, value)
                    self.history[key].append(digest(value))
                self.longest_wait_s = max(self.longest_wait_s, trio.current_time() - began)

    async def _wait_for_progress(self, fraction: float) -> None:
        async def check() -> bool:
            return self._progress() >= fraction

        await until(check, f"the import is at {fraction:.0%}", timeout_s=STEP_S)
