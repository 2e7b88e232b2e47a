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


@job("jobs", concurrency=16)
def empty_job(context: JobContext) -> None:
    pass
