"""Continuous writers, and a check that no acknowledged write is lost, duplicated or reordered.

Each writer writes increasing numbers to its own key, one at a time, regardless of faults. An
acknowledged number must be exactly one event, and a number with an unknown outcome at most one. The
numbers of each key must increase through the log.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import trio

from tests.harness.waiting import TIMEOUT_S, until
from tremula.client import TrioClient
from tremula.errors import TremulaError

PREFIX: Final = "load/"
PAUSE_S: Final = 0.01  # backoff after an error


class Load:
    """Writes keys under `PREFIX` and records the acknowledged writes."""

    def __init__(self, client: TrioClient, writers: int, pause_s: float = 0.0) -> None:
        self.acknowledged: dict[str, list[int]] = {f"{PREFIX}{n}": [] for n in range(writers)}
        self._client = client
        self._pause_s = pause_s  # between two writes of one writer

    @property
    def count(self) -> int:
        return sum(map(len, self.acknowledged.values()))

    async def run(self) -> None:
        """Write until cancelled."""
        async with trio.open_nursery() as nursery:
            for key in self.acknowledged:
                nursery.start_soon(self._write, key)

    async def _write(self, key: str) -> None:
        number = 0
        while True:
            number += 1
            try:
                await self._client.put(key, b"%d" % number)
                self.acknowledged[key].append(number)
            except TremulaError:
                await trio.sleep(PAUSE_S)
            if self._pause_s:
                await trio.sleep(self._pause_s)

    async def wait_for_writes(self, count: int, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until `count` more writes have been acknowledged."""
        goal = self.count + count

        async def check() -> bool:
            return self.count >= goal

        await until(check, f"{count} more writes are acknowledged", timeout_s=timeout_s)

    async def verify(self, from_revision: int = 1) -> None:
        """Compare the event log with the acknowledged writes."""
        written: dict[str, list[int]] = {key: [] for key in self.acknowledged}
        following = from_revision
        while True:
            events, following, newest = await self._client.read_events(following)
            for event in events:
                if event.topic == "hooks.kv.write_committed" and event.key in written:
                    written[event.key].append(int(event.data[0]))
            if following > newest:
                break
        for key, numbers in written.items():
            assert numbers == sorted(set(numbers)), f"{key}: duplicated or out of order: {numbers}"
            lost = set(self.acknowledged[key]) - set(numbers)
            assert not lost, f"{key}: acknowledged and lost: {sorted(lost)}"


@asynccontextmanager
async def open_load(
    client: TrioClient, writers: int = 8, pause_s: float = 0.0
) -> AsyncIterator[Load]:
    """Run writers during the block, which starts after the first writes are acknowledged."""
    load = Load(client, writers, pause_s)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(load.run)
        await load.wait_for_writes(writers)
        yield load
        nursery.cancel_scope.cancel()
