"""Loops of hooks in the fake cluster."""

import pytest

from tremula import hook, put
from tremula.testing import FakeCluster


def test_two_hooks_that_rewrite_a_key_are_named(fake_cluster: FakeCluster) -> None:
    """The run fails early, although the number of events doubles in each round."""
    hooks = [
        hook("hooks.kv.>", name=name)(lambda context: put("k", context.store.get("k", bytes)))
        for name in "ab"
    ]
    fake_cluster.client.put("k", "")
    with pytest.raises(RuntimeError, match='a loop of "a", "b" on key "k"'):
        fake_cluster.run_hooks(*hooks)
