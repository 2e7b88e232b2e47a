"""The tasks of the test project."""

import asyncio
import sys
import time
from datetime import date
from pathlib import Path
from typing import Any

import django
from asgiref.sync import sync_to_async
from django.db import connection, transaction

import tremula
from tests.harness.waiting import until_sync

if django.VERSION < (6,):
    from django_tasks import task
else:
    from django.tasks import task


@task
def echo(*args: object, **kwargs: object) -> object:
    return args, kwargs


@task(queue_name="b")
def only_in_b(*args: object) -> None:
    pass


@task
def position() -> int:
    return time.monotonic_ns()  # the tasks may run in different processes


@task
def select(expression: str) -> object:
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {expression}")
        return cursor.fetchone()[0]


@task
async def select_async(expression: str) -> object:
    return await sync_to_async(select.func)(expression)


@task
async def select_in_thread(expression: str) -> object:
    return await asyncio.to_thread(select.func, expression)


@task
def leave_transaction(how: str) -> None:
    if how == "sql":
        connection.cursor().execute("BEGIN")
    else:
        transaction.atomic().__enter__()
    if how == "raise":
        raise KeyError


@task
def misbehave(how: str) -> object:
    if how == "exit":
        sys.exit(3)
    if how == "raise":
        raise KeyError("é" * 5_000)
    if how == "retry":
        raise tremula.Retry("1ms")
    values = {"object": object(), "nan": float("nan"), "date": {"on": date(2027, 1, 15)}}
    return {**values, "large": "x" * 70_000, "huge": "x" * 2**21}[how]


@task(takes_context=True)
def succeed_at(context: Any, attempt: int) -> object:
    if context.attempt < attempt:
        raise ValueError(f"attempt {context.attempt}")
    return context.task_result.id, len(context.task_result.errors)


@task
def wait_for_removal(file: str) -> None:
    Path(file).touch()
    until_sync(lambda: not Path(file).exists())


@task
async def hang(file: str) -> None:
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.to_thread(Path(file).touch)


def undecorated(file: str) -> None:
    Path(file).touch()
