"""`context.store` in the fake cluster of users' tests."""

import pytest

from tests.hooks.execution.transactions.programs import Account
from tremula import HookContext, JobContext, hook, job
from tremula.testing import FakeCluster


def test_a_hook_reads_its_own_and_earlier_writes(fake_cluster: FakeCluster) -> None:
    """Typed values, increments and deletes commit together."""

    @hook("deposit")
    def credit(context: HookContext, cents: int) -> None:
        account = context.store.get("account", Account) or Account()
        account.balance += cents
        context.store.put("account", account)
        context.store.increment("deposits")
        context.store.delete("stale")
        assert (account, None) == (
            context.store.get("account", Account),
            context.store.get("stale"),
        )
        assert cents == context.store.get("deposits", int)

    fake_cluster.client.put("stale", "x")
    for cents in (1, 2, 3):
        fake_cluster.client.publish("deposit", cents)
    fake_cluster.run_hooks(credit)
    assert fake_cluster.client.get("account").value == b'{"balance":6,"transfers":0}'
    assert fake_cluster.client.get("stale") is None


@pytest.mark.parametrize("kind", ["hook", "job"])
def test_a_conflict_runs_the_function_again(fake_cluster: FakeCluster, kind: str) -> None:
    """It uses no attempt."""
    attempts = []

    def add(context: HookContext) -> None:
        total = context.store.get("total", int) or 0
        if not attempts:
            context.client.put("total", 10)
        attempts.append(context.attempt)
        context.store.put("total", total + 1)

    @hook("add", max_attempts=1)
    def on_event(context: HookContext) -> None:
        add(context)

    @job("q", max_attempts=1)
    def work(job: JobContext) -> None:
        add(job)

    if kind == "hook":
        fake_cluster.client.publish("add", "")
        fake_cluster.run_hooks(on_event)
    else:
        fake_cluster.client.submit(work)
        fake_cluster.run_jobs(work)
    assert (attempts, fake_cluster.client.get("total").value) == ([1, 1], b"11")


def test_a_failed_hook_writes_nothing(fake_cluster: FakeCluster) -> None:
    """Its store cannot be used afterwards."""
    stores = []

    @hook("fail", max_attempts=1)
    def fail(context: HookContext) -> None:
        stores.append(context.store)
        context.store.put("total", 1)
        raise ValueError("no")

    fake_cluster.client.publish("fail", "")
    fake_cluster.run_hooks(fail, raise_errors=False)
    assert fake_cluster.client.get("total") is None
    with pytest.raises(RuntimeError, match="has ended"):
        stores[0].put("total", 2)
