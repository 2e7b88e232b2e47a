"""A duration that is computed from a deadline still works once that has passed."""

from datetime import timedelta
from typing import Any

import pytest

import tremula
from tremula import Effect, HookContext, hook, publish_later, put, submit
from tremula.testing import FakeCluster

LATE = timedelta(seconds=-2)


@pytest.mark.parametrize("late", [{"delay": LATE}, {"delay": "-1.5s"}])
def test_a_negative_delay_is_due_at_once(fake_cluster: FakeCluster, late: dict[str, Any]) -> None:
    """That holds for timers, delayed events, jobs, retries and snoozes."""

    @hook("t")
    def alarm(context: HookContext, word: str) -> Effect:
        if word == "set":
            return publish_later("t", "ring", key="k", name="n", **late)
        return put("rang", 1)

    fake_cluster.run_hooks(alarm)
    fake_cluster.client.publish_later("t", "set", **late)
    fake_cluster.advance("1ms")
    assert fake_cluster.client.get("rang", int) == 1
    assert submit("q", "j", **late) == submit("q", "j", delay="0s")
    assert tremula.Snooze(**late).delay_ms == tremula.Retry(**late).delay_ms == 0


def test_a_negative_ttl_is_still_refused() -> None:
    """Otherwise the put would silently delete its key."""
    with pytest.raises(ValueError, match="ttl"):
        put("k", 1, ttl=LATE)
