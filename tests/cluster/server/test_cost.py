"""Requests that would hold every node for long are refused before they reach the log."""

from __future__ import annotations

from typing import Any

import pytest

from cluster.cli.bulk import write_all
from cluster.errors import LimitExceeded
from cluster.server import cost
from hooks.effects import delete
from tests.cluster.client_cluster import client_of, cluster_of
from tests.cluster.served_node import ERROR, served

PUTS = [["put", "k", b""]] * 1_000
KEYS = [f"k{number}" for number in range(8)]


@pytest.mark.parametrize(
    ("name", "args", "limit"),
    [
        ("veto.override", ["why", "batch", [PUTS * 4]], "nested_operations"),
        ("group.settle", ["g", "m", [], [[1, [["batch", [PUTS]]]]] * 4], "nested_operations"),
        (
            "group.checkpoint",
            ["g", "m", [], [[0, 1, [["batch", [PUTS]]] * 4]]],
            "nested_operations",
        ),
        ("schedule.add", ["s", {"when": "1h"}, [["batch", [PUTS]]] * 4], "nested_operations"),
        ("schedule.show", ["s" * 20_000], "argument_characters"),
    ],
)
async def test_a_request_past_a_limit_costs_no_entry(
    name: str, args: list[Any], limit: str
) -> None:
    """Wrapping a batch into another request does not lift its limit."""
    async with served() as port:
        status, error = await (await port.open()).ask(1, name, *args)
        assert (status, error[1], error[3]["limit"]) == (ERROR, "limit_exceeded", limit)
        assert port.node.operations == 0


async def test_a_batch_may_not_replace_too_many_stored_bytes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The commands that delete or import many keys split such a batch."""
    monkeypatch.setattr(cost, "REPLACED_BYTES_MAX", 30_000)
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        for key in KEYS:
            await client.put(key, b"v" * 10_000)
        for name, args in (
            ("batch", [[["delete", key] for key in KEYS]]),
            ("txn", [[], [], [["put", key, b""] for key in KEYS]]),
            ("txn", [[[key, "value", "=", b""] for key in KEYS], []]),
            ("veto.override", ["why", "batch", [[["delete", key] for key in KEYS]]]),
        ):
            with pytest.raises(LimitExceeded, match="replaced_bytes: 80000"):
                await client.request(name, args)
        await client.request("txn", [[[key, "version", ">", 0] for key in KEYS], []])
        assert await write_all(client, [delete(key) for key in KEYS]) == len(KEYS)
