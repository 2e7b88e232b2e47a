"""Transactions that read a secret, and commit only when the test allows it."""

import tremula
from tests.harness.waiting import until_sync
from tremula import HookContext


def read_and_wait(context: HookContext, name: str) -> None:
    found = context.store.get("secret")
    context.client.put(f"read/{name}", b"")
    until_sync(lambda: context.client.get("erased"), timeout_s=120)
    context.store.put(f"done/{name}", b"gone" if found is None else b"stale")


@tremula.hook("go", start="earliest", timeout="30s")
def in_hook(context: HookContext) -> None:
    read_and_wait(context, "hook")


@tremula.job(queue="readers")
def in_job(job: tremula.JobContext) -> None:
    read_and_wait(job, "job")
