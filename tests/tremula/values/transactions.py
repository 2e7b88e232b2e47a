"""Run a function as the transaction of a hook."""

import json
from collections.abc import Callable
from typing import Any

from tremula import HookContext, Store, hook
from tremula.testing import FakeCluster

POSTPONED: Any = "postponed"


def transact(stored: object, function: Callable[[Store], Any], key: str = "k") -> Any:
    """Store the key "k", run a hook that returns the function's effects, and return a value.

    Return POSTPONED if the hook was, and has written nothing.
    """

    @hook("go")
    def run(context: HookContext) -> Any:
        return function(context.store)

    with FakeCluster() as cluster:
        cluster.client.put("k", stored)
        cluster.client.publish("go", b"")
        before = cluster.client.range().entries
        (ran,) = cluster.run_hooks(run)
        if ran.state == "scheduled":
            assert cluster.client.range().entries == before
            return POSTPONED
        return json.loads(cluster.client.get(key, bytes))


def update(stored: object, hint: Any, *, keep_unknown: bool | None = None) -> Any:
    def run(store: Store) -> None:
        store.put("k", store.get("k", hint), keep_unknown=keep_unknown)

    return transact(stored, run)


def rewrite(stored: object, hint: Any) -> Any:
    """Update a value whose class constructs its records, which needs `keep_unknown`."""
    return update(stored, hint, keep_unknown=True)
