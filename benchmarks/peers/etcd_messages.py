"""Protobuf encoding, without a library, of the few etcd v3 messages that the benchmark uses.

The field numbers come from etcd's `rpc.proto`, `kv.proto` and `v3lock.proto`, and never change.
"""

from collections.abc import Iterable, Iterator

PUT = b"/etcdserverpb.KV/Put"
RANGE = b"/etcdserverpb.KV/Range"
TXN = b"/etcdserverpb.KV/Txn"
WATCH = b"/etcdserverpb.Watch/Watch"
STATUS = b"/etcdserverpb.Maintenance/Status"
DELETE = b"/etcdserverpb.KV/DeleteRange"
GRANT = b"/etcdserverpb.Lease/LeaseGrant"
KEEP_ALIVE = b"/etcdserverpb.Lease/LeaseKeepAlive"
LOCK = b"/v3lockpb.Lock/Lock"
UNLOCK = b"/v3lockpb.Lock/Unlock"

_ASCEND, _DESCEND = 1, 2


def put(key: bytes, value: bytes, lease: int = 0) -> bytes:
    return _bytes(1, key) + _bytes(2, value) + (_number(3, lease) if lease else b"")


def get(key: bytes, *, serializable: bool = False) -> bytes:
    return _bytes(1, key) + (_number(7, 1) if serializable else b"")


def delete(key: bytes) -> bytes:
    """Encode a DeleteRange or an Unlock, which have the same layout."""
    return _bytes(1, key)


def transaction_of_puts(pairs: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Encode a Txn without comparisons. Each put is a RequestOp with a request_put in `success`."""
    return b"".join(_bytes(2, _bytes(2, put(key, value))) for key, value in pairs)


def watch_prefix(prefix: bytes) -> bytes:
    return _bytes(1, _prefix(prefix))


def watch_key(key: bytes, start_revision: int) -> bytes:
    return _bytes(1, _bytes(1, key) + _number(3, start_revision))


def cancel_watch(watch_id: int) -> bytes:
    return _bytes(2, _number(1, watch_id))


def grant(ttl_s: int) -> bytes:
    return _number(1, ttl_s)


def keep_alive(lease: int) -> bytes:
    return _number(1, lease)


def lock(name: bytes, lease: int) -> bytes:
    return _bytes(1, name) + _number(2, lease)


def join_queue(prefix: bytes, key: bytes, lease: int) -> bytes:
    """Encode a Txn that creates a waiter's key, and reads the oldest key of the lock."""
    is_missing = _number(2, 1) + _bytes(3, key) + _number(5, 0)
    steps = _bytes(2, put(key, b"", lease)), _bytes(1, _first_created(prefix, _ASCEND))
    return _bytes(1, is_missing) + b"".join(_bytes(2, step) for step in steps)


def newest_key(prefix: bytes, create_revision_max: int) -> bytes:
    """Encode a read of the newest key that was created up to a revision."""
    return _first_created(prefix, _DESCEND) + _number(13, create_revision_max)


def revision(response: bytes) -> int:
    """Return the revision in the header of any response."""
    return _integer(_repeated(response, 1)[0], 3)


def term(response: bytes) -> int:
    """Return the Raft term in the header of any response."""
    return _integer(_repeated(response, 1)[0], 4)


def lease_and_ttl(response: bytes) -> tuple[int, int]:
    """Decode the response to a grant or a keep-alive. The TTL of an expired lease is 0."""
    return _integer(response, 2), _integer(response, 3)


def keys(response: bytes) -> list[bytes]:
    """Return the keys of a RangeResponse."""
    return [_repeated(pair, 1)[0] for pair in _repeated(response, 2)]


def oldest_key(response: bytes) -> bytes:
    """Return the key that `join_queue` has read."""
    return keys(_repeated(_repeated(response, 3)[1], 1)[0])[0]


def lock_key(response: bytes) -> bytes:
    return _repeated(response, 2)[0]


def watch_id(response: bytes) -> int:
    return _integer(response, 2)


def deleted_keys(response: bytes) -> list[bytes]:
    """Return the keys of the DELETE events in a WatchResponse."""
    events = _repeated(response, 11)
    return [keys(event)[0] for event in events if _integer(event, 1) == 1]


def is_leader(status: bytes) -> bool:
    """Return whether the sender of this StatusResponse reports itself as the leader."""
    fields = dict(_fields(status))
    header = dict(_fields(_as_bytes(fields.get(1, b""))))
    leader = fields.get(4, 0)
    return leader != 0 and leader == header.get(2)


def version(status: bytes) -> str:
    return _as_bytes(dict(_fields(status)).get(2, b"")).decode()


def _prefix(prefix: bytes) -> bytes:
    return _bytes(1, prefix) + _bytes(2, prefix[:-1] + bytes([prefix[-1] + 1]))


def _first_created(prefix: bytes, order: int) -> bytes:
    """Encode a read of one key with a prefix, sorted by create revision."""
    return _prefix(prefix) + _number(3, 1) + _number(5, order) + _number(6, 2)


def _repeated(message: bytes, field: int) -> list[bytes]:
    return [_as_bytes(value) for number, value in _fields(message) if number == field]


def _integer(message: bytes, field: int) -> int:
    return int(dict(_fields(message)).get(field, 0))


def _number(field: int, number: int) -> bytes:
    return bytes([field << 3]) + _varint(number)


def _as_bytes(value: int | bytes) -> bytes:
    if isinstance(value, int):
        raise ValueError("a number where bytes were expected")
    return value


def _bytes(field: int, data: bytes) -> bytes:
    return bytes([field << 3 | 2]) + _varint(len(data)) + data


def _varint(number: int) -> bytes:
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


def _fields(data: bytes) -> Iterator[tuple[int, int | bytes]]:
    position = 0
    while position < len(data):
        tag, position = _read_varint(data, position)
        number, position = _read_varint(data, position)
        if tag & 7 == 0:
            yield tag >> 3, number
        elif tag & 7 == 2:
            yield tag >> 3, data[position : position + number]
            position += number
        else:
            raise ValueError(f"wire type {tag & 7} is not used by these messages")


def _read_varint(data: bytes, position: int) -> tuple[int, int]:
    shift = number = 0
    while True:
        byte = data[position]
        position += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, position
        shift += 7
