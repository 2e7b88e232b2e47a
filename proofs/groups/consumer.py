"""The proof's consumer process: `python -m proofs.groups.consumer`.

It handles an event by appending a line to its own file, and acks it by moving on to the next.
Timestamps come from the machine's monotonic clock, which all processes share. On SIGTERM it leaves
the group. `HandledEvent.read` parses the file.
"""

import json
import os
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import trio

from proofs.groups.reach import client_from_settings


class HandledEvent(NamedTuple):
    """A record of one handled event. Records sort by time."""

    timestamp: int  # nanoseconds
    revision: int
    token: int
    partition: int
    attempt: int
    key: str
    pid: int

    @staticmethod
    def read(file: Path) -> Iterator[HandledEvent]:
        """Yield the records of one process, oldest first."""
        pid = int(file.stem.rpartition("-")[2])
        with file.open(encoding="utf-8") as lines:
            for line in lines:
                timestamp, revision, token, partition, attempt, key = line[:-1].split(" ", 5)
                yield HandledEvent(
                    int(timestamp),
                    int(revision),
                    int(token),
                    int(partition),
                    int(attempt),
                    key,
                    pid,
                )


async def consume(settings: dict[str, Any]) -> None:
    """Handle events until cancelled. Each line is one write, so a kill cannot truncate it."""
    file = Path(settings["folder"]) / f"{settings['member']}-{os.getpid()}.log"
    out = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    ttl_ms = settings["ttl_ms"]
    async with client_from_settings(settings) as client:
        group = client.group(settings["group"])
        async with group.consume(settings["member"], ttl=f"{ttl_ms}ms") as deliveries:
            async for delivery in deliveries:
                now = time.monotonic_ns()
                line = (
                    f"{now} {delivery.revision} {delivery.token} {delivery.partition}"
                    f" {delivery.attempt} {delivery.event.key}\n"
                )
                os.write(out, line.encode())


async def main(settings: dict[str, Any]) -> None:
    """Consume until SIGTERM."""
    with trio.open_signal_receiver(signal.SIGTERM) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(consume, settings)
            async for _ in signals:
                nursery.cancel_scope.cancel()
                return


if __name__ == "__main__":
    trio.run(main, json.loads(sys.argv[1]))
