"""Find the application's transaction, in each supported library.

A row of the outbox must commit or roll back with the application's own changes. These functions
detect when it would not: the connection is in autocommit mode, or belongs to another database.
"""

from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from tremula.outbox.errors import OutboxError

DRIVER_DIALECTS: Final = {
    "asyncpg": "postgresql", "psycopg": "postgresql", "psycopg2": "postgresql",
    "pymysql": "mysql", "MySQLdb": "mysql", "sqlite3": "sqlite",
}  # fmt: skip
_LIBPQ_IN_TRANSACTION: Final = (2, 3)  # PQTRANS_INTRANS and PQTRANS_INERROR
_MYSQL_IN_TRANSACTION: Final = 1  # a bit of the server's status
_CHOOSE_CONNECTION: Final = (
    "this session uses several databases; pass the connection of your model instead, as in "
    'session.connection(bind_arguments={"mapper": Order})'
)
# By transaction. A session forgets a flushed object that the application no longer refers to.
_mappers: WeakKeyDictionary[Any, set[Any]] = WeakKeyDictionary()


def library_of(connection: object) -> str:
    """Recognize a library by name, because importing them all is slow, and some are missing."""
    packages = [kind.__module__.partition(".")[0] for kind in type(connection).__mro__]
    known = ("sqlalchemy", "django", "aiosqlite", "aiomysql", *DRIVER_DIALECTS)
    return next((each for each in packages if each in known), "")


def commits_immediately(connection: Any) -> bool:
    """Return whether a connection is known to be in autocommit mode, outside of a transaction."""
    match library_of(connection):
        case "django":
            if connection.connection is None and not connection.in_atomic_block:
                return bool(connection.settings_dict["AUTOCOMMIT"])
            return bool(connection.autocommit and not connection.in_atomic_block)
        case "sqlalchemy":
            pooled = connection.connection
            if library_of(pooled.driver_connection) == "asyncpg":  # its adapter begins lazily
                return bool(pooled.dbapi_connection.autocommit)
            return commits_immediately(pooled.driver_connection)
        case "asyncpg":
            return not connection.is_in_transaction()
        case "psycopg" | "psycopg2":
            has_begun = connection.info.transaction_status in _LIBPQ_IN_TRANSACTION
            # In a pipeline, the status says only that statements are in progress.
            is_in_block = getattr(connection, "_num_transactions", 0) > 0
            return bool(connection.autocommit and not (has_begun or is_in_block))
        case "pymysql" | "aiomysql":
            has_begun = connection.server_status & _MYSQL_IN_TRANSACTION
            return bool(connection.get_autocommit() and not has_begun)
        case "sqlite3" | "aiosqlite":
            is_autocommit = getattr(connection, "autocommit", None) is True  # not in aiosqlite
            is_manual = is_autocommit or connection.isolation_level is None
            return is_manual and not connection.in_transaction
    return False


def refuse_other_django_transaction(connection: Any) -> None:
    """Raise if the caller has a transaction, but not in this database."""
    from django.db import connections

    if _is_in_django_transaction(connection):
        return
    for other in connections.all(initialized_only=True):
        if other.connection is not None and _is_in_django_transaction(other):
            raise OutboxError(
                f"the transaction is in the database {other.alias!r}, so its rollback would not "
                f"undo a write to the outbox of {connection.alias!r}; use the outbox of "
                f"{other.alias!r}, or transaction.on_commit(..., using={other.alias!r})"
            )


def _is_in_django_transaction(connection: Any) -> bool:
    if connection.atomic_blocks:  # those of a TestCase do not exist in production
        return not all(block._from_testcase for block in connection.atomic_blocks)
    return not commits_immediately(connection)


def session_bind(session: Any) -> Any:
    """Return the engine or connection that a SQLAlchemy session writes its models to."""
    from sqlalchemy import table
    from sqlalchemy.exc import UnboundExecutionError
    from sqlalchemy.orm import Session

    # The attribute is public since SQLAlchemy 2.1.
    configured = session.binds if hasattr(session, "binds") else session._Session__binds
    if not configured and type(session).get_bind is Session.get_bind:
        return session.get_bind()
    if session.connection_callable:  # it chooses a shard for each object
        raise OutboxError(_CHOOSE_CONNECTION)
    write = table("tremula_outbox").delete()  # a routing session sends this to the primary
    binds = {session.get_bind(mapper, clause=write) for mapper in _changed_mappers(session)}
    if not binds:
        binds = set(configured.values())
        with suppress(UnboundExecutionError):
            binds.add(session.get_bind(clause=write))
    if len(binds) != 1:
        raise OutboxError(_CHOOSE_CONNECTION)
    return binds.pop()


def _changed_mappers(session: Any) -> set[Any]:
    from sqlalchemy import inspect

    if not session.in_transaction():
        return set()
    states = [inspect(each) for each in (*session.new, *session.dirty, *session.deleted)]
    transaction = session.get_nested_transaction() or session.get_transaction()
    while transaction is not None:  # no public attribute has the objects that were flushed
        states += [*transaction._new, *transaction._dirty, *transaction._deleted]
        transaction = transaction.parent
    mappers = _mappers.setdefault(session.get_transaction(), set())
    mappers.update(state.mapper for state in states)
    return mappers
