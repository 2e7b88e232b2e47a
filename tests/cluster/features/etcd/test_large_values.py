"""A node copies large replaced values into the key history over many ticks."""

from pathlib import Path
from typing import Any

import pytest

from cluster.core.machine.key_history.deferred import SLICE_BYTES
from cluster.core.machine.machine import Machine
from tests.fuzz.session import open_session
from tests.harness.ports import HOST
from tests.harness.waiting import until

SIZE, COUNT = 1_000_000, 24


def stored_bytes(machine: Machine) -> int:
    """Return the size of the values that have been written to the history."""
    return int(machine.connection.execute("SELECT total(length(old_value)) FROM key_history").get)


@pytest.mark.slow
async def test_no_tick_writes_more_than_a_slice(tmp_path: Path) -> None:
    """Also when such batches follow each other. Readers get the values meanwhile."""
    async with open_session(tmp_path) as session:
        node, sizes = session.node, [0]
        await node.client.submit("etcd.declare", ["solo", f"http://{HOST}:2379"])
        values = {f"k{number:02}": bytes([number]) * SIZE for number in range(COUNT)}
        before = max(await session.request_all("put", [*values.items()]))
        node.on_flush.append(lambda: sizes.append(stored_bytes(node.machine)))
        deletes: list[Any] = [["delete", key] for key in values]
        for half in deletes[: COUNT // 2], deletes[COUNT // 2 :]:
            await session.request("batch", half)
            key = half[-1][1]
            page = await session.request("etcd.range", key.encode(), b"", {"revision": before})
            assert page[2][0][1] == values[key]
        await until(lambda: sizes[-1] == COUNT * SIZE)
    # A checkpoint may write slices of its own between two ticks.
    assert max(map(int.__sub__, sizes[1:], sizes, strict=False)) <= 3 * (SLICE_BYTES + SIZE)
