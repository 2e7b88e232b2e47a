"""Insert rows through the application's own connection, and so in its transaction."""

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from inspect import iscoroutinefunction
from typing import Any, Final

from tremula.outbox.drivers import CREATE_HINT, is_missing_table

_DIALECTS: Final = {
    "asyncpg": "postgresql", "psycopg": "postgresql", "psycopg2": "postgresql",
    "pymysql": "mysql", "MySQLdb": "mysql", "sqlite3": "sqlite",
}  # fmt: skip
_Statement = Callable[[str, str], str]  # takes the dialect and the format of a placeholder


def insert(connection: Any, into: str, values: list[str], *, skip_duplicates: bool = False) -> Any:
    """Insert a row for each value. Return whether any was inserted, or an awaitable of that."""
    statement = partial(_statement, into, len(values), skip_duplicates)
    # Packages are recognized by name, because importing them is slow and they may be missing.
    packages = [kind.__module__.partition(".")[0] for kind in type(connection).__mro__]
    package = next((each for each in packages if each in ("sqlalchemy", "django", *_DIALECTS)), "")
    if not (package and any(hasattr(connection, name) for name in ("commit", "transaction"))):
        raise TypeError(
            "expected the session or connection of your transaction, such as a SQLAlchemy Session "
            f"or django.db.connection; got {type(connection).__name__}"
        )
    if package == "asyncpg" or iscoroutinefunction(connection.commit):
        return _insert_async(connection, package, statement, values)
    if not values:
        return False
    with _explain_missing_table():
        if package == "sqlalchemy":
            return connection.execute(*_for_sqlalchemy(connection, statement, values)).rowcount > 0
        dialect = _DIALECTS.get(package) or connection.vendor
        with closing(connection.cursor()) as cursor:
            cursor.execute(statement(dialect, "?" if package == "sqlite3" else "%s"), values)
            return cursor.rowcount > 0


async def _insert_async(
    connection: Any, package: str, statement: _Statement, values: list[str]
) -> bool:
    if not values:
        return False
    with _explain_missing_table():
        if package == "asyncpg":
            status: str = await connection.execute(statement("postgresql", "${}"), *values)
            return status != "INSERT 0 0"
        if package == "sqlalchemy":
            result = await connection.execute(*_for_sqlalchemy(connection, statement, values))
        else:
            result = await connection.execute(statement("postgresql", "%s"), values)
        return bool(result.rowcount > 0)


def _for_sqlalchemy(connection: Any, statement: _Statement, values: list[str]) -> tuple[Any, Any]:
    from sqlalchemy import text

    bind = connection.get_bind() if hasattr(connection, "get_bind") else connection
    parameters = {f"v{number}": value for number, value in enumerate(values, 1)}
    return text(statement(bind.dialect.name, ":v{}")), parameters


def _statement(into: str, count: int, skip_duplicates: bool, dialect: str, placeholder: str) -> str:
    rows = ", ".join(f"({placeholder.format(number + 1)})" for number in range(count))
    if not skip_duplicates:
        return f"INSERT INTO {into} VALUES {rows}"
    if dialect in ("mysql", "mariadb"):
        return f"INSERT IGNORE INTO {into} VALUES {rows}"
    return f"INSERT INTO {into} VALUES {rows} ON CONFLICT DO NOTHING"


@contextmanager
def _explain_missing_table() -> Iterator[None]:
    """Add a note to the error, and keep its type: the application may handle database errors."""
    try:
        yield
    except Exception as error:
        if is_missing_table(error):
            error.add_note(f"Tremula: {CREATE_HINT}")
        raise
