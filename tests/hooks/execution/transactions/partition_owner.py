"""Commit transactions to a state machine as the owner of a partition."""

from typing import Any

from pubsub import group_reads
from tests.hooks.execution.transactions.fleet import GROUP, Cluster
from tremula.values.rejection import Rejection

WRITE = ["put", ["total", b"2"]]


class Owner(Cluster):
    """A cluster with four events, whose only partition the test owns."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.do("put", "total", b"1")
        self.do("group.join", GROUP, "a", 60_000)
        self.sent = [self.publish("k", []) for _ in range(4)]

    def checkpoint(self, units: dict[int, list[Any]], chains: Any = None, **row: Any) -> Any:
        """Complete the events of `units`. Return the code for each that was rejected."""
        (owned,) = group_reads.assignments(self.connection, "a")
        fields = [0, owned.token, row.get("floor", 0), [*units], False, len(units)]
        effects = [[0, revision, unit] for revision, unit in units.items() if unit]
        if chains is None:
            chains = [[0, revision] for revision in units]
        rows = [[*fields, row.get("dead", [])]]
        result = self.do("group.checkpoint", GROUP, "a", rows, effects, chains)
        return result.code if isinstance(result, Rejection) else {r[1]: r[2] for r in result}

    def completions(self) -> list[int]:
        return list(group_reads.completions(self.connection, GROUP, 0))
