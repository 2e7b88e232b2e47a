"""Look after the database connections of hooks and jobs that use Django's ORM.

Without requests, nothing tells Django to check a connection, so one that the server has dropped
would fail every later attempt. This module needs neither the tasks framework nor our application.

Django's connections belong to threads. A sync function uses those of its own thread, and an asyncio
function those of the threads behind `sync_to_async`. All trio functions share one thread, so their
connections are never closed after an attempt.

The runtime puts `check_connections` around each attempt: on nodes, in workers and in programs.
Django's worker also adds `close_old_connections` for its hooks.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import trio
from asgiref.sync import AsyncToSync, SyncToAsync, ThreadSensitiveContext
from django import db

from tremula.django.connections import (
    check_connections_in_threads,
    no_open_transaction,
    used_connections,
)
from tremula.runtime.api.context import HookContext


def close_old_connections(context: HookContext) -> Iterator[None]:
    """Treat a hook of Django's worker as a request. Trio's tasks share their connections."""
    if _asyncio_loop():
        with _own_thread():
            yield
    elif trio.lowlevel.in_trio_task():
        yield
    else:
        try:
            yield
        finally:
            db.reset_queries()
            db.close_old_connections()


@contextmanager
def _own_thread() -> Iterator[None]:
    """Give an attempt its own thread for `sync_to_async`, so that its queries delay no other.

    This does what `async with ThreadSensitiveContext()` does, which middleware cannot use.
    """
    context = ThreadSensitiveContext()
    token = SyncToAsync.thread_sensitive_context.set(context)
    try:
        yield
    finally:
        SyncToAsync.thread_sensitive_context.reset(token)
        if executor := SyncToAsync.context_to_thread_executor.pop(context, None):
            executor.submit(db.connections.close_all)
            executor.shutdown(wait=False)


@contextmanager
def check_connections(context: HookContext) -> Iterator[None]:
    """Replace broken connections. Others stay open, because the code may rely on their state.

    A sync attempt may leave no transaction open.
    """
    _request_checks()
    if loop := _asyncio_loop():
        # If `async_to_sync` has started the loop, `sync_to_async` uses the thread of its caller.
        executor = AsyncToSync.loop_thread_executors.get(loop, SyncToAsync.single_thread_executor)
        with suppress(RuntimeError):  # the program is exiting
            executor.submit(_request_checks)  # before the attempt's queries
        check_connections_in_threads(loop, _after_checks)
        yield
    elif trio.lowlevel.in_trio_task():
        yield
    else:
        with no_open_transaction():
            yield


def close_connections() -> None:
    """Close those of a thread that may never run again, as after a step."""
    for connection in used_connections():
        if connection.in_atomic_block:  # once closed there, it never reconnects
            del db.connections[connection.alias]
        with suppress(db.Error):
            connection.close()


@contextmanager
def _after_checks() -> Iterator[None]:
    _request_checks()
    yield


def _request_checks() -> None:
    """Have this thread's connections tested before their next query, as CONN_HEALTH_CHECKS does."""
    for connection in used_connections():
        if connection.connection is None or connection.in_atomic_block:
            continue
        if connection.errors_occurred:  # some get no health check, such as those from a pool
            connection.errors_occurred = False
            if not connection.is_usable():
                connection.close()
        elif connection.autocommit:
            connection.health_check_enabled = True
            connection.health_check_done = False


def _asyncio_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
