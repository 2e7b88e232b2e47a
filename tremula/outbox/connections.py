"""Insert rows through the application's own connection, and so in its transaction.

`insert` recognizes the connection's library without importing it, and then takes one of three
paths: SQLAlchemy, another blocking driver, or an async one. The outbox inserts plain rows. The
inbox passes `skip_duplicates`, and learns from the result whether its row was new.
"""

from collections.abc import Coroutine, Generator, Iterator
from contextlib import closing, contextmanager
from functools import cache
from inspect import iscoroutinefunction
from typing import Any, NamedTuple

from tremula.outbox.errors import CREATE_HINT, OutboxError, is_missing_table
from tremula.outbox.statements import PREVENTS_TWO_PHASE
from tremula.outbox.term import log
from tremula.outbox.transactions import (
    DRIVER_DIALECTS,
    commits_immediately,
    library_of,
    refuse_other_django_transaction,
    session_bind,
)


class _Insert(NamedTuple):
    """An INSERT with a row for each value."""

    into: str
    values: list[str]
    skip_duplicates: bool

    def sql(self, dialect: str, placeholder: str) -> str:
        rows = ", ".join(f"({placeholder.format(each + 1)})" for each in range(len(self.values)))
        if not self.skip_duplicates:
            return f"INSERT INTO {self.into} VALUES {rows}"
        if dialect in ("mysql", "mariadb"):
            return f"INSERT IGNORE INTO {self.into} VALUES {rows}"
        # In a pipeline the row count is unknown, but a fetch waits for the result.
        returning = " RETURNING 1" if dialect == "postgresql" else ""
        return f"INSERT INTO {self.into} VALUES {rows} ON CONFLICT DO NOTHING{returning}"

    def has_inserted(self, dialect: str, cursor: Any) -> bool:
        if not self.skip_duplicates:
            return True
        if dialect == "postgresql":
            return bool(cursor.fetchall())
        if cursor.rowcount < 0:
            raise OutboxError("this driver does not report whether a row is new; use another")
        return bool(cursor.rowcount)


class _MustAwait(Coroutine[Any, Any, bool]):
    """A coroutine without a truth value: `if inbox.record(...)` would always be true."""

    def __init__(self, coroutine: Coroutine[Any, Any, bool]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, None, bool]:
        return self._coroutine.__await__()

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __bool__(self) -> bool:
        self.close()
        raise TypeError("the connection is async: write `if await inbox.record(...)`")


def insert(connection: Any, into: str, values: list[str], *, skip_duplicates: bool = False) -> Any:
    """Insert a row for each value. Return whether any was inserted, or an awaitable of that."""
    rows = _Insert(into, values, skip_duplicates)
    library = library_of(connection)
    if library == "sqlalchemy" and hasattr(connection, "dbapi_connection"):
        connection = connection.dbapi_connection  # from `engine.raw_connection()`
        library = library_of(connection)
    if not _is_connection(connection, library):
        raise TypeError(
            "expected the session or connection of your transaction, such as a SQLAlchemy Session "
            f"or django.db.connection; got {type(connection).__name__}"
        )
    if library == "sqlalchemy" and hasattr(connection, "session_factory"):
        connection = connection()  # the current session of a scoped one
    if library == "asyncpg" or iscoroutinefunction(connection.commit):
        coroutine = _insert_async(connection, library, rows)
        return _MustAwait(coroutine) if skip_duplicates else coroutine
    if not values:
        return False
    with _explain_missing_table():
        if library == "sqlalchemy":
            return _insert_sqlalchemy(connection, rows)
        return _insert_sync(connection, library, rows)


def _is_connection(value: object, library: str) -> bool:
    if library == "sqlalchemy":  # its transactions and its adapters of async drivers can commit too
        return hasattr(value, "begin_nested")
    has_transactions = hasattr(value, "commit") or hasattr(value, "transaction")
    return has_transactions and library in ("django", *DRIVER_DIALECTS)


def _insert_sync(connection: Any, library: str, rows: _Insert) -> bool:
    if library == "django":
        refuse_other_django_transaction(connection)
    if rows.skip_duplicates:
        _require_transaction(connection)
    dialect = DRIVER_DIALECTS.get(library) or connection.vendor
    with closing(connection.cursor()) as cursor:
        if library == "psycopg":
            _execute_psycopg(cursor, rows)
        else:
            cursor.execute(rows.sql(dialect, "?" if library == "sqlite3" else "%s"), rows.values)
        return rows.has_inserted(dialect, cursor)


async def _insert_async(connection: Any, library: str, rows: _Insert) -> bool:
    if not rows.values:
        return False
    with _explain_missing_table():
        if library == "sqlalchemy":
            return bool(await connection.run_sync(_insert_sqlalchemy, rows))
        if rows.skip_duplicates:
            _require_transaction(connection)
        if library == "asyncpg":
            status: str = await connection.execute(rows.sql("postgresql", "${}"), *rows.values)
            return status != "INSERT 0 0"
        async with connection.cursor() as cursor:
            await _execute_psycopg(cursor, rows)
            return not rows.skip_duplicates or bool(await cursor.fetchall())


def _execute_psycopg(cursor: Any, rows: _Insert) -> Any:
    """Work with any row factory and cursor class, and leave no prepared statement behind."""
    from psycopg.rows import tuple_row

    cursor.row_factory = tuple_row
    is_raw = any(kind.__name__.endswith("RawCursor") for kind in type(cursor).__mro__)
    statement = rows.sql("postgresql", "${}" if is_raw else "%s")
    return cursor.execute(statement, rows.values, prepare=False)


def _insert_sqlalchemy(target: Any, rows: _Insert) -> bool:
    from sqlalchemy import Connection, TwoPhaseTransaction, text

    connection = target
    route = {}
    if not isinstance(target, Connection):
        bind = session_bind(target)
        connection = target.connection(bind_arguments={"bind": bind})
        route = {"bind_arguments": {"bind": bind}}
    elif not connection.in_transaction():
        connection.begin()  # as `execute` would; a listener may send the BEGIN
    _require_transaction(connection)  # with AUTOCOMMIT, `begin` and `rollback` do nothing
    if (connection.get_execution_options().get("schema_translate_map") or {}).get(None):
        _warn_of_schema_map(rows.into)
    dialect = connection.dialect.name
    is_two_phase = isinstance(connection.get_transaction(), TwoPhaseTransaction)
    may_notify = dialect == "postgresql" and not rows.skip_duplicates
    if is_two_phase and may_notify and connection.scalar(text(f"SELECT {PREVENTS_TWO_PHASE}")):
        raise OutboxError(
            "the outbox's trigger prevents a two-phase commit; to update it, run "
            "`cluster outbox init` as the owner of the tables"
        )
    parameters = {f"v{number}": value for number, value in enumerate(rows.values, 1)}
    result = target.execute(text(rows.sql(dialect, ":v{}")), parameters, **route)
    return rows.has_inserted(dialect, result)


@cache
def _warn_of_schema_map(into: str) -> None:
    """Following the map would move the rows of existing programs away from their relay."""
    log.warning(
        "schema_translate_map does not apply to %s: all schemas share the table on the search path",
        into,
    )


def _require_transaction(connection: Any) -> None:
    if library_of(connection) == "psycopg2" and commits_immediately(connection):
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")  # `with connection:` begins only at the first statement
    if commits_immediately(connection):
        raise OutboxError(
            "the connection is in autocommit mode, so the row would stay if your own changes "
            "failed; use a transaction"
        )


@contextmanager
def _explain_missing_table() -> Iterator[None]:
    """Add a note to the error, and keep its type: the application may handle database errors."""
    try:
        yield
    except Exception as error:
        if is_missing_table(error):
            error.add_note(f"Tremula: {CREATE_HINT}")
        raise
