"""The hooks and the job of the workloads. Their own code is not counted."""

from tremula import HookContext, JobContext, hook, job


def _increment(context: HookContext, key: str) -> int:
    value = (context.store.get(key, int) or 0) + 1
    context.store.put(key, value)
    return value


@hook("empty")
def empty(context: HookContext) -> None:
    pass


@hook("total")
def total(context: HookContext) -> None:
    _increment(context, f"totals/{context.revision}")


@hook("shared")
def shared(context: HookContext) -> None:
    _increment(context, f"shared/{str(context.key)[-1]}")


@hook("add")
def add(context: HookContext) -> int:
    return _increment(context, f"sums/{context.key}")


@hook("checkout")
def checkout(context: HookContext) -> None:
    """Only one of its four reads can be predicted."""
    store, order = context.store, context.revision
    assert store.get(f"orders/{order}", int) is None
    cents = sum(store.get(f"prices/{order}/{line}", int) or 100 for line in range(2))
    store.put(f"orders/{order}", cents)
    _increment(context, f"spent/{context.key}")


@job("jobs", concurrency=16)
def empty_job(context: JobContext) -> None:
    pass
