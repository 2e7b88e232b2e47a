"""Run a function as the transaction of a hook."""

import json
from collections.abc import Callable
from typing import Any

from tremula import HookContext, Store, hook
from tremula.testing import FakeCluster


def transact(stored: object, function: Callable[[Store], Any], key: str = "k") -> Any:
    """Store the key "k", run a hook that returns the function's effects, and return a value."""

    @hook("go")
    def run(context: HookContext) -> Any:
        return function(context.store)

    with FakeCluster() as cluster:
        cluster.client.put("k", stored)
        cluster.client.publish("go", b"")
        cluster.run_hooks(run)
        return json.loads(cluster.client.get(key, bytes))


def update(stored: object, hint: Any) -> Any:
    return transact(stored, lambda store: store.put("k", store.get("k", hint)))
