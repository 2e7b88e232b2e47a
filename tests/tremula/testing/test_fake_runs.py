"""The runs and signals that a `FakeCluster` records."""

import pytest

from tremula import (
    Effect,
    HookContext,
    Rejected,
    Run,
    hook,
    increment,
    put,
    signal_workflow,
    start_workflow,
    workflow,
)
from tremula.testing import FakeCluster


@workflow("orders")
async def fulfil(run: Run, item: str) -> None:
    await run.wait_for_signal("paid")


@hook("orders.placed")
def place(context: HookContext, item: str) -> Effect:
    return start_workflow(fulfil, item, id=context.key)


@hook("orders.paid")
def pay(context: HookContext, cents: int) -> Effect:
    context.store.increment("paid", cents)
    return signal_workflow(fulfil, str(context.key), "paid", cents, optional=True)


def test_hooks_start_and_signal_a_run(fake_cluster: FakeCluster) -> None:
    """A signal that was dropped or rolled back is not recorded."""
    client = fake_cluster.client
    fake_cluster.run_hooks(place, pay)
    client.call(place, "book", key="7")
    client.call(pay, 30, key="7")
    with pytest.raises(Rejected, match="revision"):
        client.batch([signal_workflow(fulfil, "7", "paid"), put("paid", 0, expected_revision=0)])
    client.find_run(fulfil, "7").cancel()
    client.call(pay, 5, key="7")

    (run,) = fake_cluster.jobs(fulfil)
    (signal,) = fake_cluster.signals(fulfil)
    assert (run.run_id, run.content()) == ("7", "book")
    assert (signal.run_id, signal.name, signal.content()) == ("7", "paid", 30)
    assert fake_cluster.signals("other") == []
    assert increment("paid", 5) in fake_cluster.effects()
