"""The proof's publisher process: `python -m proofs.groups.publisher`.

The client resends an unacknowledged batch with the same sequence number, so it is appended once. A
file's next batch is sent only after the previous one is acknowledged.
"""

import json
import sys
import time
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any, Final

import trio

from proofs.groups.lines import TOPIC
from proofs.groups.reach import client_from_settings
from tremula.client import TrioClient

TIMEOUT_MS: Final = 120_000  # far longer than an election or a restart


class Publisher:
    """Publishes each file in order, with an optional rate limit."""

    def __init__(self, client: TrioClient, batch: int, per_second: float | None) -> None:
        self.events = 0
        self.batches = 0
        self.longest_wait_s = 0.0
        self._client = client
        self._batch = batch
        self._per_second = per_second

    async def publish(self, file: Path) -> None:
        """Publish one whole file."""
        began = trio.current_time()
        sent = 0
        with file.open("rb") as stream:
            for events in batches(stream, self._batch):
                if self._per_second is not None:
                    await trio.sleep_until(began + sent / self._per_second)
                sent_at = trio.current_time()
                _, count = await self._client.publish_batch(events, timeout=f"{TIMEOUT_MS}ms")
                self.longest_wait_s = max(self.longest_wait_s, trio.current_time() - sent_at)
                assert count == len(events), f"{count} of {len(events)} events were new"
                sent += count
                self.events += count
                self.batches += 1


def batches(lines: Iterator[bytes], size: int) -> Iterator[list[list[Any]]]:
    """Yield a file's events in batches."""
    while rows := list(islice(lines, size)):
        split = (row.rstrip(b"\n").split(b"\t", 1) for row in rows)
        yield [[TOPIC, key.decode(), line, None, None] for key, line in split]


async def main(settings: dict[str, Any]) -> None:
    """Publish the files, and print a JSON summary as the last line."""
    files = [Path(name) for name in settings["files"]]
    began = time.monotonic()
    async with client_from_settings(settings) as client:
        pace = settings["per_second"]
        publisher = Publisher(client, settings["batch"], pace and pace / len(files))
        async with trio.open_nursery() as nursery:
            for file in files:
                nursery.start_soon(publisher.publish, file)
    summary = {
        "events": publisher.events,
        "batches": publisher.batches,
        "longest_wait_s": publisher.longest_wait_s,
        "began": began,
        "ended": time.monotonic(),
    }
    print(json.dumps(summary), flush=True)


if __name__ == "__main__":
    trio.run(main, json.loads(sys.argv[1]))
