"""Keep the values that an operation only compares out of the Raft log.

A client may read a value, and then send a write that applies only if the value is unchanged. If an
operator erases that value in between, the write would put it into the log again. So a node replaces
each compared value with its SHA-256 before it proposes the operation.

Such values occur in the compares of a transaction and in the reads of `kv.check`. Both may be
nested in another request, as the column `nests` of the request table says. Parts of a wrong shape
are left for apply to reject. Arguments are copied, because their sender may use them again.
"""

from hashlib import sha256
from typing import Any, Final

from cluster.core.machine.plugins import plugins
from pubsub.group_state.effect_unit import operations_of, replace_operations
from tremula.limits.keys import VALUE_BYTES_MAX
from tremula.requests import REQUESTS
from tremula.values.expiries import resolve_mark
from tremula.values.read_sets import CHECK, DIGEST_BYTES

SINCE: Final = 14  # entry version
_EQUALITIES: Final = ("=", "!=")


def digest(value: bytes) -> bytes:
    return sha256(value).digest()


def with_digests(name: str, args: Any) -> Any:
    """Return the arguments of an operation as they are logged. Hot path."""
    row = REQUESTS.get(name)
    if row is None or not (row.nests or name == CHECK):
        return args
    match row.nests, args:
        case "effects", [first, second, third, [*units], *rest]:
            return [first, second, third, [*map(_unit, units)], *rest]
        case "request", [reason, str(inner), arguments] if inner != name:
            return [reason, inner, with_digests(inner, arguments)]
    if (nesting := plugins().nestings.get(row.nests)) is not None:
        return nesting.with_digests(args)
    return _arguments(name, args)


def digested_compare(compare: Any) -> Any:
    """Turn `[..., "value", "=", value]` into `[..., "value", "=", [digest]]`, and so for `!=`."""
    match compare:
        case [*keys, "value", "=" | "!=" as operator, bytes(value)]:
            if len(value) <= VALUE_BYTES_MAX:
                return [*keys, "value", operator, [digest(value)]]
    return compare


def is_digested(operator: str, operand: Any, version: int) -> bool:
    """Return whether a comparison of a value has the form that `digested_compare` gives it."""
    match operand:
        case [bytes(found)] if len(found) == DIGEST_BYTES:
            return version >= SINCE and operator in _EQUALITIES
    return False


def _unit(unit: Any) -> Any:
    """Convert a unit, which holds the operations that a handler returned for one event.

    A put that its transaction has marked gets `keep_ttl` here, after the veto rules have seen it.
    """
    try:
        operations = operations_of(unit)
        if not any(name in (CHECK, "txn") for name, _ in operations):
            return unit
        copy = [*unit]
        logged = [[name, _arguments(name, args)] for name, args in operations]
        if logged[0][0] == CHECK:
            logged = [[name, resolve_mark(name, args)] for name, args in logged]
        replace_operations(copy, logged)
    except LookupError, TypeError, ValueError:
        return unit
    return copy


def _arguments(name: str, args: Any) -> Any:
    if name in (CHECK, "txn"):
        match args:
            case [[*compared], *rest]:
                return [[*map(_read if name == CHECK else digested_compare, compared)], *rest]
    return args


def _read(read: Any) -> Any:
    match read:
        case [key, bytes(value)] if len(value) < DIGEST_BYTES:  # a longer one is a digest already
            return [key, digest(value)]
    return read
