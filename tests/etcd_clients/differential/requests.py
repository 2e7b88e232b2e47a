"""Generate random requests in the JSON form of etcd's API.

Two servers number their revisions differently, so a request names a revision by its position among
those that the server has reported. The generator avoids what docs/reference/etcd.md lists as
different, and what etcd 3.4 does differently from later versions.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random
from typing import Any, Final

Message = dict[str, Any]

KEYS: Final = tuple(
    key.encode() for key in ("a", "a/", "a/1", "a/2", "a0", "b", "b\0", "b/¿", "b/¿x", "c", "😀")
)
# The end of the prefix "b/¿" is not UTF-8. A NUL means that there is no bound.
BOUNDS: Final = (*KEYS, b"\0", b"\0", b"b/\xc2\xc0", b"\xff")
VALUES: Final = (b"", b"1", b"2", b"10", b"\0\xff", b"long value")
LEASES: Final = (1, 2, 0x7FFF_FFFF_FFFF_FFFF)
LEASE_TTLS_S: Final = (3_600, 86_400)  # no lease expires during a run
FUTURE: Final = 1 << 50
NESTING_MAX: Final = 2


@dataclass(frozen=True, slots=True)
class Revision:
    """The revision at a position, plus an offset."""

    position: int
    offset: int = 0


class Generator:
    """The requests of one seed. The caller keeps `head` and `compacted` up to date."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.head = 0
        self.compacted = 0

    def request(self) -> tuple[str, Message]:
        """Return a path below /v3/ and a request."""
        choices: list[tuple[int, str, Callable[[], Message]]] = [
            (24, "kv/put", self._plain_put),
            (24, "kv/range", self._range),
            (5, "kv/deleterange", self._delete),
            (26, "kv/txn", self._whole_txn),
            (1, "kv/compaction", lambda: {"revision": self._revision()}),
            (5, "lease/grant", lambda: self._lease(TTL=self.random.choice(LEASE_TTLS_S))),
            (2, "lease/revoke", self._lease),
            (1, "lease/keepalive", self._lease),
            (3, "lease/timetolive", lambda: self._lease(**self._flags(keys=0.8))),
            (1, "lease/leases", dict),
            (4, "watch", self._watch),
        ]
        _, path, make = self.random.choices(choices, [each[0] for each in choices])[0]
        return path, make()

    def _plain_put(self) -> Message:
        """If both the key and the lease are missing, the two servers report a different one."""
        request = self._put()
        return self._plain_put() if {"ignore_value", "lease"} <= request.keys() else request

    def _whole_txn(self) -> Message:
        """Avoid the ways to change a key twice that etcd's check for duplicates misses."""
        request = self._txn()
        operations = list(_operations(request))
        puts = [each["key"] for kind, each, _ in operations if kind == "request_put"]
        for kind, each, is_nested in operations:
            if kind == "request_delete_range":
                start, end = each["key"], each.get("range_end", each["key"] + b"\0")
                is_put = any(start <= key and (key < end or end == b"\0") for key in puts)
                if is_put and (is_nested or end == b"\0"):
                    return self._whole_txn()
        return request

    def _put(self) -> Message:
        request = {"key": self._key(KEYS)}
        request |= self._flags(prev_kv=0.5, ignore_value=0.06, ignore_lease=0.06)
        if self._chance(0.1 if "ignore_value" in request else 0.95):
            request["value"] = self.random.choice(VALUES)
        if self._chance(0.1 if "ignore_lease" in request else 0.2):
            request["lease"] = self.random.choice(LEASES)
        return request

    def _range(self) -> Message:
        request = self._span(0.8) | self._flags(keys_only=0.15, count_only=0.1, serializable=0.1)
        if self._chance(0.4):
            request["limit"] = self.random.choice((-1, 1, 1, 2, 3, 20))
        if self._chance(0.35):
            request["revision"] = self._revision()
        if self._chance(0.45):
            targets = ["KEY", "VERSION", "CREATE", "MOD"]
            targets += [] if "keys_only" in request else ["VALUE"]  # ties would be invisible
            request["sort_target"] = self.random.choice(targets)
            # Without an order, etcd applies the limit before it sorts.
            orders = ["ASCEND", "DESCEND", *(() if "limit" in request else ["NONE"])]
            request["sort_order"] = self.random.choice(orders)
        for bound in ("min_mod", "max_mod", "min_create", "max_create"):
            if self._chance(0.08):
                request[f"{bound}_revision"] = self._revision()
        return request

    def _delete(self) -> Message:
        return self._span(0.3) | self._flags(prev_kv=0.5)

    def _txn(self, depth: int = 0) -> Message:
        return {
            "compare": [self._compare() for _ in range(self.random.choice((0, 1, 1, 1, 2)))],
            "success": [self._operation(depth) for _ in range(self.random.randint(0, 4))],
            "failure": [self._operation(depth) for _ in range(self.random.randint(0, 2))],
        }

    def _operation(self, depth: int) -> Message:
        kind = self.random.choices(range(4), (5, 4, 2, 1 if depth < NESTING_MAX else 0))[0]
        if kind == 0:
            return {"request_put": self._put()}
        if kind == 1:
            return {"request_range": self._range()}
        if kind == 2:
            return {"request_delete_range": self._delete()}
        return {"request_txn": self._txn(depth + 1)}

    def _compare(self) -> Message:
        revision = 0 if self._chance(0.4) else self._revision()
        target, field, operand = self.random.choice(
            [
                ("VERSION", "version", self.random.randint(0, 3)),
                ("CREATE", "create_revision", revision),
                ("MOD", "mod_revision", revision),
                ("VALUE", "value", self.random.choice(VALUES)),
                ("LEASE", "lease", self.random.choice((0, *LEASES))),
            ]
        )
        result = self.random.choice(("EQUAL", "NOT_EQUAL", "LESS", "GREATER"))
        return self._span(0.25) | {"target": target, "result": result, field: operand}

    def _watch(self) -> Message:
        """Return a watch whose range includes its key, so that a write to the key can end it."""
        request: Message = {"key": self.random.choice(KEYS), **self._flags(prev_kv=0.6)}
        if self._chance(0.8):
            ends = [end for end in BOUNDS if end > request["key"] or end == b"\0"]
            request["range_end"] = self.random.choice(ends)
        if self._chance(0.3):
            request["filters"] = [self.random.choice(("NOPUT", "NODELETE"))]
        # etcd 3.4 loses the deletions at exactly the compacted revision.
        if self._chance(0.7) and (position := self._position()) != self.compacted:
            offset = self.random.randint(0, 1) if position > self.compacted else 0
            request["start_revision"] = Revision(position, offset)
        return request

    def _lease(self, **fields: Any) -> Message:
        return {"ID": self.random.choice(LEASES), **fields}

    def _span(self, range_chance: float) -> Message:
        if not self._chance(range_chance):
            return {"key": self._key(KEYS)}
        key, end = self._key(BOUNDS), self.random.choice(BOUNDS)
        if end != b"\0" and end < key and self._chance(0.9):
            key, end = end, key
        return {"key": key, "range_end": end}

    def _key(self, keys: tuple[bytes, ...]) -> bytes:
        return b"" if self._chance(0.005) else self.random.choice(keys)

    def _revision(self) -> Revision | int:
        return FUTURE if self._chance(0.04) else Revision(self._position())

    def _position(self) -> int:
        """Return a recent position, which is sometimes compacted."""
        return self.random.randint(max(0, self.compacted - 2, self.head - 30), self.head)

    def _flags(self, **chances: float) -> Message:
        return {name: True for name, chance in chances.items() if self._chance(chance)}

    def _chance(self, probability: float) -> bool:
        return self.random.random() < probability


def _operations(txn: Message, is_nested: bool = False) -> Iterator[tuple[str, Message, bool]]:
    """Yield the kind and the request of each operation of all branches, and if it is nested."""
    for operation in txn["success"] + txn["failure"]:
        ((kind, request),) = operation.items()
        yield kind, request, is_nested
        if kind == "request_txn":
            yield from _operations(request, True)
