"""Hooks, a job and a schedule, so that their metrics have series."""

from tremula import HookContext, JobContext, hook, job


@hook("orders.*", start="earliest")
def on_order(context: HookContext) -> None:
    pass


@hook("orders.*", start="earliest")
def audit(context: HookContext) -> None:
    """The test disables this one."""


@job("mail", schedule="1h")
def send(context: JobContext) -> None:
    pass
