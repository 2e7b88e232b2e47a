"""A transactional outbox: effects that commit with a SQL transaction (docs/guides/outbox.md).

    with session.begin():
        session.add(order)
        outbox.publish(session, "orders.placed", {"id": order.id})

Each effect of `tremula` is available here, with the connection as its first argument.
"""

from collections.abc import Callable
from inspect import isfunction
from typing import Any, Concatenate, Unpack, overload

import tremula
from tremula import effects
from tremula.effects import Effect
from tremula.jobs.functions import Submittable
from tremula.jobs.options import JobOptions
from tremula.outbox import inbox
from tremula.outbox.connections import insert
from tremula.outbox.errors import OutboxError
from tremula.outbox.relay import Relay
from tremula.outbox.rows import encode
from tremula.outbox.statements import drop_schema, schema
from tremula.outbox.table import Table

__all__ = ["OutboxError", "Relay", "Table", "add", "drop_schema", "inbox", "schema"]


def add(connection: Any, effect: Effect, /, *more: Effect) -> Any:
    """Write a row for each effect in the connection's transaction. Await it if that is async.

    `connection` is a SQLAlchemy session or connection, a Django connection, or a connection of
    psycopg, asyncpg, PyMySQL or sqlite3. Raises Malformed or LimitExceeded for an invalid effect,
    and OutboxError if the row would not be part of the caller's transaction.
    """
    return insert(connection, "tremula_outbox (effect)", [*map(encode, (effect, *more))])


def _writer[**P](build: Callable[P, Effect]) -> Callable[Concatenate[Any, P], Any]:
    def write(connection: Any, /, *args: P.args, **kwargs: P.kwargs) -> Any:
        if isinstance(connection, str):
            raise TypeError(f"outbox.{build.__name__}: pass the session or connection first")
        return add(connection, build(*args, **kwargs))

    write.__doc__ = build.__doc__
    return write


publish = _writer(effects.publish)
put = _writer(effects.put)
delete = _writer(effects.delete)
increment = _writer(effects.increment)


@overload
def submit(
    connection: Any,
    /,
    queue: str,
    name: str,
    payload: object = None,
    *,
    content_type: str | None = None,
    headers: dict[str, str] | None = None,
    **options: Unpack[JobOptions],
) -> Any: ...
@overload
def submit[**P](
    connection: Any, function: Submittable[P, Any], /, *args: P.args, **kwargs: P.kwargs
) -> Any: ...
def submit(connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Submit a job when the connection's transaction commits; see `tremula.submit`."""
    return _writer(effects.submit)(connection, *args, **kwargs)


def __getattr__(name: str) -> Callable[..., Any]:
    """Return the writer for any other effect, so that a new effect needs no code here."""
    build = getattr(effects, name, None) or getattr(tremula, name, None)
    if not isfunction(build) or build.__annotations__.get("return") not in (Effect, "Effect"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return _writer(build)
