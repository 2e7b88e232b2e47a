"""The grants that etcd's requests require. Every branch of a transaction counts.

A `Need` is one permission that a request requires. etcd's keys are bytes, whereas grants cover
prefixes of text, so each range is first widened to text. items.py describes a transaction's parts.
"""

from collections.abc import Iterator
from typing import Any, Final

from cluster.core.access.event_permissions import ALL_KEYS
from cluster.core.access.rules import AccessRules
from cluster.core.machine.access.grants import Need
from cluster.core.machine.key_history.keys import NO_END
from cluster.features.etcd import items
from cluster.features.leases import permissions as lease_permissions
from tremula.limits.keys import ETCD_GET_KEYS_MAX, INTEGER_MAX, KEY_BYTES_MAX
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
        match kind, part:
            case (items.COMPARE, [key, end, *_]) | (items.RANGE, [_, key, end, _]):
                yield need_for_range("keys.read", key, end)
            case items.DELETE, [_, key, end, returns_previous]:
                yield need_for_range("keys.write", key, end)
                if returns_previous:
                    yield need_for_range("keys.read", key, end)
            case items.PUT, [_, key, _value, lease, returns_previous]:
                yield need_for_range("keys.write", key, None)
                if returns_previous:
                    yield need_for_range("keys.read", key, None)
                if 0 < (lease or 0) <= INTEGER_MAX:
                    yield Need(lease_permissions.USE, resource=lease)
            case _:
                assert kind == items.TXN, "`parts` yields no other shape"


def needs_for_stored_data(args: list[Any]) -> Iterator[Need]:
    """Yield the needs for reading the values that `etcd.txn` keeps and the ranges it deletes."""
    for kind, part in items.parts(args):
        match kind, part:
            case items.PUT, [_, key, value, *_] if value is None:
                yield need_for_range("keys.read", key, None)
            case items.DELETE, [_, key, end, *_] if end:
                yield need_for_range("keys.read", key, end)


def _needs_for_keys(keys: list[bytes]) -> list[Need]:
    """Return the needs of `etcd.get`, which refuses longer lists. An empty one has a need too."""
    return [need_for_range("keys.read", key, None) for key in keys[:ETCD_GET_KEYS_MAX] or [b""]]


def _valid_start(bound: bytes) -> str:
    """Return the text with which a bound begins."""
    bound = bound[: KEY_BYTES_MAX + 4]
    try:
        return bound.decode()
    except UnicodeDecodeError as error:
        return bound[: error.start].decode()


RULES: Final = AccessRules(
    needs={
        "etcd.txn()": lambda args, connection: needs_for_txn(list(args)),
        "etcd.range()": lambda args, connection: (need_for_range("keys.read", args.key, args.end),),
        "etcd.get()": lambda args, connection: _needs_for_keys(args[0]),
        "all_keys()": lambda args, connection: (Need("keys.write", *ALL_KEYS),),
    },
)
