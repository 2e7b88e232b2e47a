"""Build the log's operations from their rows in the request table.

Names never change. An operation that a later release adds states the entry version that introduced
it, so that nodes of two releases never return different results.
"""

from collections.abc import Callable, Mapping
from pkgutil import resolve_name
from typing import Any, Final, NamedTuple

from cluster.core.machine import first_entries
from cluster.core.machine.operations import VERSION, VERSION_MIN
from tremula.limits.keys import INTEGER_MAX, SERIES_CALLS_MAX
from tremula.protocol import CALL
from tremula.requests import REQUESTS, Request

_CALL_SERIES_SINCE: Final = 15  # entry version


class RegisteredOperation(NamedTuple):
    """How an operation is run."""

    function: Callable[..., Any]  # (apply, *args) -> a result that msgpack packs, or a Rejection
    arguments_min: int
    arguments_max: int
    nestable: bool = False  # may be an effect of a handler, inside a checkpoint
    revocable: bool = False  # may be refused after it began to write: runs under a savepoint
    since: int = VERSION_MIN  # the entry version that introduced it
    audited_as: str = ""  # the request name in `hooks.audit.changed`
    changes_access: bool = False  # may change tokens, roles or the rights of certificates

    @classmethod
    def of(cls, row: Request) -> RegisteredOperation:
        """Create an operation from its row in the request table."""
        return cls(
            resolve_name(row.function), *row.argument_counts(VERSION), row.effect, row.revocable,
            row.since, row.audited_as, row.changes_access,
        )  # fmt: skip


OPERATIONS: Final = {
    name: RegisteredOperation.of(row) for name, row in REQUESTS.items() if row.is_operation
}
_EXTENDED: Final = [row for row in REQUESTS.values() if row.arguments_since]


def allows_each(name: str, version: int) -> bool:
    """Return whether several requests for this operation may be logged as one `each`."""
    return OPERATIONS[name].nestable or (name == CALL and version >= _CALL_SERIES_SINCE)


def each_problem(
    registry: Mapping[str, RegisteredOperation],
    version: int,
    client_id: int,
    first_seq: int,
    args: list[Any],
) -> str | None:
    """Return what is wrong with an `each` operation, if anything."""
    if not client_id or len(args) != 2 or args[1].__class__ is not list:
        return "expected a session, an operation name and a list of arguments"
    name, calls = args
    operation = registry.get(name) if name.__class__ is str else None
    if operation is None or not allows_each(name, version):
        return "expected an operation that can be an effect"
    if not 0 < len(calls) <= min(SERIES_CALLS_MAX, INTEGER_MAX - first_seq):
        return f"expected 1 to {SERIES_CALLS_MAX} requests"
    if set(map(type, calls)) != {list}:
        return "the arguments of each request must be a list"
    return None


def by_version(
    operations: Mapping[str, RegisteredOperation],
) -> dict[int, dict[str, RegisteredOperation]]:
    """Return the operations that exist in each entry version."""
    known: dict[int, dict[str, RegisteredOperation]] = {}
    for version in range(VERSION_MIN, VERSION + 1):
        current = {name: each for name, each in operations.items() if each.since <= version}
        for row in _EXTENDED:
            if row.name in current:
                _, most = row.argument_counts(version)
                current[row.name] = current[row.name]._replace(arguments_max=most)
        known[version] = current
    return {first_entries.VERSION: first_entries.version_1_operations(known[VERSION_MIN]), **known}
