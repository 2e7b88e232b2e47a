"""Look after the database connections of hooks and jobs that use Django's ORM.

Without requests, nothing tells Django to check a connection, so one that the server has dropped
would fail every later attempt. This module needs neither the tasks framework nor our application.
"""

import asyncio
from collections.abc import Iterator
from typing import Any, Final
from weakref import WeakValueDictionary

import django
import trio
from asgiref.sync import SyncToAsync
from django import db
from django.db.backends.signals import connection_created

from tremula.django.connections import no_open_transaction
from tremula.runtime.api.context import HookContext
from tremula.runtime.calls.middleware import HOOK_MIDDLEWARE, JOB_MIDDLEWARE, add_outermost
from tremula.runtime.runner.live_objects import instances

_connections: Final[WeakValueDictionary[int, Any]] = WeakValueDictionary()  # of all threads


def install() -> None:
    """Replace broken connections. Others stay open, because the code may rely on their state."""
    if django.VERSION < (4, 1):  # it has no health checks
        return
    connection_created.connect(_track)
    for connection in instances("django.db.backends.base.base.BaseDatabaseWrapper"):
        _track(connection)
    add_outermost(HOOK_MIDDLEWARE, _check_connections)
    add_outermost(JOB_MIDDLEWARE, _check_connections)


def close_old_connections(context: HookContext) -> Iterator[None]:
    """Apply CONN_MAX_AGE to sync hooks. Async ones share their threads, and so the connections."""
    try:
        yield
    finally:
        if not (_is_on_asyncio() or trio.lowlevel.in_trio_task()):
            db.reset_queries()
            db.close_old_connections()


def _track(connection: Any, **details: object) -> None:
    _connections[id(connection)] = connection


def _check_connections(context: HookContext) -> Iterator[None]:
    connections = [each() for each in _connections.valuerefs()]  # other threads may add some
    has_errors = False
    for connection in filter(None, connections):
        has_errors |= connection.errors_occurred
        if connection.autocommit and not connection.in_atomic_block:
            # Its own thread tests it before the next query, as with CONN_HEALTH_CHECKS.
            connection.health_check_enabled = True
            connection.health_check_done = False
    is_on_asyncio = _is_on_asyncio()
    if has_errors and is_on_asyncio:
        SyncToAsync.single_thread_executor.submit(_close_broken)
    elif has_errors:
        _close_broken()
    if is_on_asyncio or trio.lowlevel.in_trio_task():
        yield
    else:
        with no_open_transaction():
            yield


def _close_broken() -> None:
    """Cover this thread's connections that get no health check, such as those from a pool."""
    for connection in db.connections.all(initialized_only=True):
        if connection.errors_occurred and not connection.in_atomic_block:
            connection.errors_occurred = False
            if connection.connection is not None and not connection.is_usable():
                connection.close()


def _is_on_asyncio() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
