"""Corrupt a file of a real node, and wait until the node has caught up."""

from pathlib import Path

import apsw

from pubsub import log
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client import TrioClient


def corrupt(file: Path, needle: bytes) -> None:
    """Flip one bit in the first occurrence of `needle` in the file."""
    data = bytearray(file.read_bytes())
    offset = data.find(needle)
    assert offset >= 0, f"{file} does not hold {needle[:20]!r}"
    data[offset + 1] ^= 0x10
    file.write_bytes(data)


def malform_event(connection: apsw.Connection, revision: int) -> str:
    """Give an event's row another ending, as a lost write does. Return the problem to expect."""
    batch = next(log.batches(connection, revision))
    update = "UPDATE event_batches SET events = ? WHERE first_revision = ?"
    connection.execute(update, (batch.blob[:-1] + b"\xc1", batch.first_revision))
    return f"the events from revision {batch.first_revision} are malformed"


async def caught_up(cluster: RealCluster, client: TrioClient, label: str) -> None:
    """Wait until a node has applied everything that was written before."""
    revision = await client.put("mark", b"")

    async def ask() -> bool:
        status = await cluster.status(label)
        return status is not None and status["revision"] >= revision

    await until(ask, f"{label} has applied revision {revision}")
