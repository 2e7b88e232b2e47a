"""A hook, jobs and a schedule, so that their metrics have series."""

from __future__ import annotations

from tremula import HookContext, JobContext, hook, job


@hook("orders.*", start="earliest")
def on_order(context: HookContext) -> None:
    pass


@job("mail", schedule="1h")
def send(context: JobContext) -> None:
    pass


@job("mail", max_attempts=1)
def bounce(context: JobContext) -> None:
    raise ValueError("no such address")
