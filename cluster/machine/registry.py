"""Build the log's operations from their rows in the request table.

Names never change. An operation that a later release adds states the entry version that introduced
it, so that nodes of two releases never return different results.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pkgutil import resolve_name
from typing import Any, Final, NamedTuple

from cluster.deployment.initial_settings import OPERATION as INITIALIZE
from cluster.deployment.initial_settings import TOKEN_SINCE
from cluster.leases.table import LEASES_SINCE
from cluster.machine import first_entries
from cluster.machine.operations import VERSION, VERSION_MIN
from tremula.limits.keys import INTEGER_MAX, SERIES_CALLS_MAX
from tremula.requests import REQUESTS, Request

MACHINE_PREFIX: Final = "cluster.machine.machine:Machine."
"""The prefix of functions that need more than the state, and are methods of the machine."""
ACCESS_PREFIXES: Final = (
    "cluster.access.state:", "cluster.access.revocations:", "cluster.deployment.initial_settings:",
    "cluster.access.quota_operations:",
)  # fmt: skip


class Operation(NamedTuple):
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
    def of(cls, row: Request, function: Callable[..., Any]) -> Operation:
        """Create an operation from its row in the request table."""
        least = sum(not argument.is_optional for argument in row.logged_arguments)
        arguments = least, len(row.logged_arguments)
        is_access = row.function.startswith(ACCESS_PREFIXES)
        return cls(
            function, *arguments, row.effect, row.revocable, row.since, row.audited_as, is_access
        )


OPERATIONS: Final[dict[str, Operation]] = {
    name: Operation.of(row, resolve_name(row.function))
    for name, row in REQUESTS.items()
    if row.is_operation and not row.function.startswith(MACHINE_PREFIX)
}


def operations_of(machine: object) -> dict[str, Operation]:
    """Return all operations, bound to one machine."""
    own = {
        name: Operation.of(row, getattr(machine, row.function.removeprefix(MACHINE_PREFIX)))
        for name, row in REQUESTS.items()
        if row.function.startswith(MACHINE_PREFIX)
    }
    return OPERATIONS | own


def each_problem(
    registry: Mapping[str, Operation], client_id: int, first_seq: int, args: list[Any]
) -> str | None:
    """Return what is wrong with an `each` operation, if anything."""
    if not client_id or len(args) != 2 or args[1].__class__ is not list:
        return "expected a session, an operation name and a list of arguments"
    name, calls = args
    operation = registry.get(name) if name.__class__ is str else None
    if operation is None or not operation.nestable:
        return "expected an operation that can be an effect"
    if not 0 < len(calls) <= min(SERIES_CALLS_MAX, INTEGER_MAX - first_seq):
        return f"expected 1 to {SERIES_CALLS_MAX} requests"
    if any(call.__class__ is not list for call in calls):
        return "the arguments of each request must be a list"
    return None


def by_version(operations: Mapping[str, Operation]) -> dict[int, dict[str, Operation]]:
    """Return the operations that exist in each entry version."""
    before_leases = {**operations, "put": operations["put"]._replace(arguments_max=4)}
    known = {
        version: {
            name: each
            for name, each in (operations if version >= LEASES_SINCE else before_leases).items()
            if each.since <= version
        }
        for version in range(VERSION_MIN, VERSION + 1)
    }
    for version in range(operations[INITIALIZE].since, TOKEN_SINCE):
        known[version][INITIALIZE] = operations[INITIALIZE]._replace(arguments_max=4)
    return {first_entries.VERSION: first_entries.version_1_operations(before_leases), **known}
