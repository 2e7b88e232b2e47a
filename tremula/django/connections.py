"""Keep what one task does to its database connections away from the next."""

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any

from django import db
from django.conf import settings
from django.core.cache import caches
from django.db.transaction import TransactionManagementError

from tremula.outbox.transactions import commits_immediately
from tremula.private_names.of_asyncio import default_executor_of

Around = Callable[[], AbstractContextManager[None]]


@contextmanager
def checked_connections() -> Iterator[None]:
    """Begin with usable connections, and end without a transaction."""
    db.reset_queries()
    db.close_old_connections()
    with no_open_transaction():
        yield


@contextmanager
def no_open_transaction() -> Iterator[None]:
    """Roll back a transaction that the block leaves, and raise."""
    try:
        yield
    finally:
        abandoned = list(filter(_has_transaction, used_connections()))
        for connection in abandoned:
            del db.connections[connection.alias]  # once closed inside `atomic`, it never reconnects
            with suppress(db.Error):
                connection.close()
    if abandoned:
        raise TransactionManagementError(
            f"the function left a transaction open in the database {abandoned[0].alias!r}, so it "
            "was rolled back; use `with transaction.atomic():`"
        )


def close_after_import() -> None:
    """Close the connections and pools that the imports and the system checks have opened.

    Forks must not share them, and a spare process should occupy none.
    """
    db.connections.close_all()
    for connection in db.connections.all(initialized_only=True):
        if hasattr(connection, "close_pool"):
            connection.close_pool()
    caches.close_all()
    for alias in caches:
        with suppress(AttributeError):  # it has not been used
            del caches[alias]  # Redis keeps its pool after `close`


def used_connections() -> list[Any]:
    """Return the database connections that this thread has used, and shares with no other."""
    used = db.connections.all(initialized_only=True) if settings.configured else []
    return [each for each in used if not each.allow_thread_sharing]


def _has_transaction(connection: Any) -> bool:
    if connection.in_atomic_block:
        return True
    if connection.connection is None or connection.vendor not in ("postgresql", "sqlite"):
        return False
    # Django does not know of a BEGIN in raw SQL.
    return connection.autocommit and not commits_immediately(connection.connection)


@contextmanager
def _as_request() -> Iterator[None]:
    try:
        with checked_connections():
            yield
    finally:
        db.close_old_connections()


class _CheckingExecutor(ThreadPoolExecutor):
    """Checks the connections around each call, because attempts share these threads."""

    def __init__(self, around: Around, previous: ThreadPoolExecutor | None) -> None:
        super().__init__(thread_name_prefix="asyncio")
        self._around = around
        self._previous = previous  # the program may have chosen its size

    def submit[**P, T](
        self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[T]:
        def call() -> T:
            with self._around():
                return function(*args, **kwargs)

        return self._previous.submit(call) if self._previous else super().submit(call)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        if self._previous:
            self._previous.shutdown(wait, cancel_futures=cancel_futures)
        super().shutdown(wait, cancel_futures=cancel_futures)


def check_connections_in_threads(
    loop: asyncio.AbstractEventLoop, around: Around = _as_request
) -> None:
    """Cover `asyncio.to_thread` and `sync_to_async(thread_sensitive=False)`."""
    executor = default_executor_of(loop)  # the program may replace it at any time
    if not _applies(executor, around):
        loop.set_default_executor(_CheckingExecutor(around, executor))


def _applies(executor: ThreadPoolExecutor | None, around: Around) -> bool:
    if not isinstance(executor, _CheckingExecutor):
        return False
    return executor._around is around or _applies(executor._previous, around)
