"""A task with job options."""

import asyncio
import logging
import os
import signal
from typing import Any

from tests.harness.django_project.tasks import task
from tremula.django.options import job_options


@job_options(tags=["report"], rate="100/1s", unique="1h")
@task
def report(number: int) -> int:
    return number


@job_options(max_attempts=3, backoff="1ms")
@task(takes_context=True)
def survive(context: Any) -> int:
    if context.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if context.attempt == 2:
        raise KeyError
    logging.getLogger(__name__).info("almost")
    context.job.progress(90)
    return int(context.job.id)


@job_options(retry_on=[OSError], backoff="1ms")
@task(takes_context=True)
def download(context: Any, last_attempt: int) -> None:
    raise ConnectionError if context.attempt < last_attempt else KeyError


@job_options(timeout="300ms", max_attempts=2, backoff="1ms")
@task
async def stall() -> None:
    await asyncio.Event().wait()
