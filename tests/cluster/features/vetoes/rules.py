"""Define veto rules on a fake node, with sample values that they accept and refuse."""

from typing import Any

from hooks.configuration.vetoes import parse_veto
from tests.cluster.client_cluster import Cluster
from tests.cluster.tokens import apply
from tremula.client import TrioClient

TOTALS = {"name": "totals", "keys": "orders/", "require": "json.total > 0", "reason": "no total"}
GOOD, BAD = b'{"total": 1}', b'{"total": 0}'


async def rule(cluster: Cluster, **table: Any) -> None:
    """Define a veto rule directly in the state."""
    declared, problems = parse_veto(table)
    assert declared is not None, problems
    assert await apply(cluster, "veto.define", declared.rule.as_map()) is True


async def stored(client: TrioClient, key: str) -> bytes | None:
    entry = await client.get(key)
    return None if entry is None else entry.value
