"""The grants that etcd's requests require. Every branch of a transaction counts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from cluster.core.access.event_permissions import ALL_KEYS
from cluster.core.access.permissions import optional
from cluster.core.access.rules import AccessRules
from cluster.core.machine.access.grants import Need
from cluster.core.machine.key_history.keys import NO_END
from cluster.features.etcd import items
from cluster.features.leases import permissions as lease_permissions
from tremula.limits.keys import INTEGER_MAX, KEY_BYTES_MAX
from tremula.protocol import prefix_range


def need_for_range(action: str, key: bytes, end: bytes | None) -> Need:
    """Return the need for a range. A bound that is not UTF-8 is moved outwards until it is."""
    if type(key) is not bytes or not (end is None or type(end) is bytes):
        raise TypeError
    # Clients write the start of all keys as one NUL.
    start = "" if key == NO_END and end else _valid_start(key)
    if not end or end == NO_END:
        return Need(action, start, "" if end else None)
    text = _valid_start(end)
    if text.encode() == end:
        return Need(action, start, text)
    # Clients end a prefix by incrementing its last byte, which may leave no character.
    prefix = end[:-1] + bytes([max(0, end[-1] - 1)])
    is_prefix = (whole := _valid_start(prefix)).encode() == prefix
    return Need(action, start, prefix_range(whole if is_prefix else text)[1])


def needs_for_txn(args: list[Any]) -> Iterator[Need]:
    """Yield the needs of `etcd.txn`. A write that returns the previous value also reads."""
    for kind, part in items.parts(args):
        if kind == items.COMPARE:
            yield need_for_range("keys.read", part[0], part[1])
        elif kind == items.RANGE:
            yield need_for_range("keys.read", part[1], part[2])
        elif kind != items.TXN:
            end = part[2] if kind == items.DELETE else None
            yield need_for_range("keys.write", part[1], end)
            if part[-1]:
                yield need_for_range("keys.read", part[1], end)
            if kind == items.PUT and 0 < (part[3] or 0) <= INTEGER_MAX:
                yield Need(lease_permissions.USE, resource=part[3])


def needs_for_stored_data(args: list[Any]) -> Iterator[Need]:
    """Yield the needs for reading the values that `etcd.txn` keeps and the ranges it deletes."""
    for kind, part in items.parts(args):
        if (kind == items.PUT and part[2] is None) or (kind == items.DELETE and part[2]):
            yield need_for_range("keys.read", part[1], part[2])


def _valid_start(bound: bytes) -> str:
    """Return the text with which a bound begins."""
    bound = bound[: KEY_BYTES_MAX + 4]
    try:
        return bound.decode()
    except UnicodeDecodeError as error:
        return bound[: error.start].decode()


RULES: Final = AccessRules(
    needs={
        "etcd.txn()": lambda args, connection: needs_for_txn(args),
        "etcd.range()": lambda args, connection: (
            need_for_range("keys.read", args[0], optional(args, 1)),
        ),
        "all_keys()": lambda args, connection: (Need("keys.write", *ALL_KEYS),),
    },
)
