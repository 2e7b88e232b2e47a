"""A range with a prefix obeys its other bounds too."""

import pytest

from tremula import HookContext, hook
from tremula.testing import FakeCluster

KEYS = ["a", "b/1", "b/2", "b/3", "c"]
BOUNDS = [(start, end) for start in ("", "a", "b/2", "z") for end in ("", "a", "b/3", "z")]


@pytest.mark.parametrize("prefix", ["", "b/"])
def test_a_key_must_meet_every_bound(prefix: str) -> None:
    """The client and the store agree, for ranges and for counts."""
    found = {}

    @hook("go")
    def read(context: HookContext) -> None:
        for bounds in BOUNDS:
            keys = list(context.store.range(*bounds, prefix=prefix))
            found[bounds] = (keys, context.store.count(*bounds, prefix=prefix))

    with FakeCluster() as cluster:
        client = cluster.client
        for key in KEYS:
            client.put(key, 1)
        client.publish("go", b"")
        cluster.run_hooks(read)
        for start, end in BOUNDS:
            keys = [key for key in KEYS if key.startswith(prefix) and start <= key < (end or "~")]
            assert found[start, end] == (keys, len(keys))
            assert [each.key for each in client.range(start, end, prefix=prefix).entries] == keys
            assert client.count(start, end, prefix=prefix) == len(keys)
