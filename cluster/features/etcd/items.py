"""The shape of `etcd.txn`: validate it, and find its parts. Nothing here reads the state.

    compare   [key, end, target, operator, operand]
    item      ["put", key, value, lease, prev_kv]     a nil value or lease keeps the stored one
              ["delete", key, end, prev_kv]
              ["range", key, end, options]
              ["txn", compares, success, failure]

The request's own arguments are those of a nested `txn`.

A *part* is a compare or an item. `problem` validates a transaction during apply. Permissions,
quotas and veto rules inspect it earlier, through `parts`. An empty `end` means the single key.
"""

from collections.abc import Iterator
from operator import eq, gt, lt, ne
from typing import Any, Final

from cluster.core.machine import compared_values
from cluster.core.machine.key_history.keys import as_text
from tremula.limits.keys import (
    ETCD_TXN_LIST_MAX,
    ETCD_TXN_PARTS_MAX,
    INTEGER_MAX,
    KEY_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

PUT, DELETE, RANGE, TXN, COMPARE = "put", "delete", "range", "txn", "compare"
# Positions in an item.
KIND, KEY = range(2)
VALUE, LEASE = range(2, 4)  # of a put
END, OPTIONS = range(2, 4)  # of a range; a delete has only the first
OPERATORS: Final = {"=": eq, "!=": ne, "<": lt, ">": gt}
EMPTY_KEY: Final = Rejection("empty_key", "the key must not be empty")
_TOO_MANY: Final = Rejection(
    "too_many_operations",
    f"a transaction has at most {ETCD_TXN_LIST_MAX} compares or operations in a list, including"
    f" those of the enclosing lists, and {ETCD_TXN_PARTS_MAX} in all",
)
_DUPLICATE: Final = Rejection("duplicate_key", "a transaction may change each key only once")
_Range = tuple[bytes, bytes]


def parts(args: list[Any]) -> Iterator[tuple[str, list[Any]]]:
    """Yield each compare and each item of every branch, with its kind. A nested transaction is
    yielded before its parts. Parts of a wrong shape or beyond the limit are skipped: apply rejects
    the transaction."""
    pending, parts_left = [args], ETCD_TXN_PARTS_MAX
    while pending:
        for position, values in enumerate(pending.pop()[:3]):
            for part in values if values.__class__ is list else ():
                if (parts_left := parts_left - 1) < 0:
                    return
                match part:
                    case [bytes(), bytes(), _, _, _] if position == 0:
                        yield COMPARE, part
                    case ["put", bytes(), bytes() | None, int() | None, _]:
                        yield PUT, part
                    case ["delete" | "range" as kind, bytes(), bytes(), _]:
                        yield kind, part
                    case ["txn", _, _, _]:
                        yield TXN, part
                        pending.append(part[1:])


def applied_items(args: list[Any], succeeded: bool, results: list[Any]) -> Iterator[list[Any]]:
    """Yield the operations that a transaction has applied, given its outcome.

    `args` is `[compares, success, failure]`, and the result of a nested transaction is
    `[revision, succeeded, results]`.
    """
    branch_at = 1 if succeeded else 2
    for item, result in zip(args[branch_at] if results else (), results, strict=True):
        if item[KIND] == TXN:
            yield from applied_items(item[1:], *result[1:])
        else:
            yield item


def is_costly(args: list[Any]) -> bool:
    """Check whether a transaction has a range, a past revision, or a put that keeps the value."""
    return any(_is_costly(kind, part) for kind, part in parts(args) if kind != TXN)


def as_native(kind: str, part: list[Any]) -> tuple[str, list[Any]]:
    """Return the native operation that is closest to a part, for estimates of size and cost."""
    if kind != PUT:
        return DELETE if kind == DELETE else "get", []
    key = part[KEY][: 2 * KEY_BYTES_MAX].decode(errors="replace")
    return PUT, [key, part[VALUE] or b"", None, None, part[LEASE] or None]


def with_digests(args: Any) -> Any:
    """Return a transaction with digests in the place of the values that it compares."""
    match args:
        case [[*compares], *branches]:
            return [[*map(compared_values.digested_compare, compares)], *map(_digested, branches)]
    return args


def _digested(branch: Any) -> Any:
    if branch.__class__ is not list:
        return branch
    return [[TXN, *with_digests(item[1:])] if _is_txn(item) else item for item in branch]


def _is_txn(item: Any) -> bool:
    return item.__class__ is list and item[:1] == [TXN]


def problem(compares: Any, success: Any, failure: Any, version: int) -> Rejection | None:
    """Validate a transaction, with etcd's order of checks. Hot path."""
    found = _shape_problem(
        compares, success, failure, ETCD_TXN_LIST_MAX, [ETCD_TXN_PARTS_MAX], version
    )
    for branch in () if found else (success, failure):
        if (len(branch) > 1 or (branch and branch[0][KIND] == TXN)) and _changes(branch) is None:
            return _DUPLICATE
    return found


def _shape_problem(
    compares: Any, success: Any, failure: Any, list_max: int, parts_left: list[int], version: int
) -> Rejection | None:
    """Validate one level. `parts_left` holds one counter, which all nested levels share."""
    if not (compares.__class__ is success.__class__ is failure.__class__ is list):
        return malformed("etcd.txn: expected lists of compares and of operations")
    longest = max(len(compares), len(success), len(failure))
    parts_left[0] -= len(compares) + len(success) + len(failure)
    if longest > list_max or parts_left[0] < 0:
        return _TOO_MANY
    for compare in compares:
        if found := _compare_problem(compare, version):
            return found
    for item in success + failure:
        match item:
            case ["put", bytes(key), bytes() | None as value, int() | None as lease, bool()]:
                found = _put_problem(key, value, lease)
            case ["delete", bytes(key), bytes(), bool()] | ["range", bytes(key), bytes(), _]:
                found = None if key else EMPTY_KEY
            case ["txn", conditions, then, otherwise]:
                found = _shape_problem(
                    conditions, then, otherwise, list_max - longest, parts_left, version
                )
            case _:
                found = malformed("etcd.txn: an operation is a put, delete, range or txn")
        if found:
            return found
    return None


def _compare_problem(compare: Any, version: int) -> Rejection | None:
    match compare:
        case [bytes(key), bytes(), "value", str(operator), bytes()] | [
            bytes(key), bytes(), "version" | "create" | "mod" | "lease", str(operator), int(),
        ] if operator in OPERATORS:  # fmt: skip
            return None if key else EMPTY_KEY
        case [bytes(key), bytes(), "value", str(operator), operand]:
            if compared_values.is_digested(operator, operand, version):
                return None if key else EMPTY_KEY
    return malformed("etcd.txn: a compare is [key, end, target, operator, operand]")


def _put_problem(key: bytes, value: bytes | None, lease: int | None) -> Rejection | None:
    if not key:
        return EMPTY_KEY
    if len(key) > KEY_BYTES_MAX:
        return Rejection("limit_exceeded", f"put: a key has at most {KEY_BYTES_MAX} bytes")
    if value is not None and len(value) > VALUE_BYTES_MAX:
        return Rejection("limit_exceeded", f"put: a value has at most {VALUE_BYTES_MAX} bytes")
    if lease is not None and (lease.__class__ is not int or lease > INTEGER_MAX):
        return malformed("put: the lease must be a signed 64-bit integer")
    if as_text(key) is None:
        return Rejection("invalid_key", "put: the key must be valid UTF-8")
    return None


def _changes(branch: list[Any]) -> tuple[set[bytes], list[_Range]] | None:
    """Return the keys that a branch may put and the ranges that it may delete.

    Return None if the branch may put a key twice, or both put and delete it. Like etcd, this check
    misses a range without an end, and a later nested delete.
    """
    puts: set[bytes] = set()
    deletes = [(item[KEY], item[END]) for item in branch if item[KIND] == DELETE]
    groups: list[tuple[set[bytes], list[_Range]]] = []
    for item in branch:
        if item[KIND] == TXN:
            _, _, success, failure = item
            then, otherwise = _changes(success), _changes(failure)
            if then is None or otherwise is None:
                return None
            then_puts, then_deletes = then
            other_puts, other_deletes = otherwise
            groups.append((then_puts | other_puts, then_deletes + other_deletes))
    groups += [({item[KEY]}, []) for item in branch if item[KIND] == PUT]
    for written, deleted in groups:
        if not puts.isdisjoint(written) or any(
            start <= key < end if end else key == start for start, end in deletes for key in written
        ):
            return None
        puts |= written
        deletes += deleted
    return puts, deletes


def _is_costly(kind: str, part: list[Any]) -> bool:
    """Check for a put without a value, a part with an `end`, or a read at a past revision."""
    if kind == PUT:
        return part[VALUE] is None  # its event has the stored value, however small the request is
    if kind == COMPARE:
        _key, end, *_ = part
        return bool(end)
    return bool(part[END]) or (kind == RANGE and _has_revision(part[OPTIONS]))


def _has_revision(options: Any) -> bool:
    return options.__class__ is dict and bool(options.get("revision"))
