"""Corrupt a file of a real node, and wait until the node has caught up."""

from __future__ import annotations

from pathlib import Path

from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client import Client


def corrupt(file: Path, needle: bytes) -> None:
    """Flip one bit in the first occurrence of `needle` in the file."""
    data = bytearray(file.read_bytes())
    offset = data.find(needle)
    assert offset >= 0, f"{file} does not hold {needle[:20]!r}"
    data[offset + 1] ^= 0x10
    file.write_bytes(data)


async def caught_up(cluster: RealCluster, client: Client, label: str) -> None:
    """Wait until a node has applied everything that was written before."""
    revision = await client.put("mark", b"")

    async def ask() -> bool:
        status = await cluster.status(label)
        return status is not None and status["revision"] >= revision

    await until(ask, f"{label} has applied revision {revision}")
