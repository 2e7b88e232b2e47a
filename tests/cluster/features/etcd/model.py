"""A plain model of etcd's store, which keeps a copy of all keys for each revision."""

from typing import Any

from cluster.core.machine.key_history.history import KeyValue
from cluster.features.etcd.items import OPERATORS
from tests.harness.entries import Driver

FIELDS = {"key": 0, "value": 1, "create": 2, "mod": 3, "version": 4, "lease": 5}
URL = "http://127.0.0.1:2379"
Keys = dict[bytes, KeyValue]


def with_history(*bounds: int, **options: Any) -> Driver:
    """Return a state machine whose key history is on."""
    driver = Driver(**options)
    assert driver.do("etcd.declare", "n1", URL, *bounds) is True
    return driver


def put(key: bytes, value: bytes | None = b"v", lease: int | None = 0) -> list[Any]:
    """Return a put that asks for the previous value."""
    return ["put", key, value, lease, True]


def in_range(keys: Keys, key: bytes, end: bytes) -> list[KeyValue]:
    """Return the rows of a range in key order."""
    return [
        row
        for name, row in sorted(keys.items())
        if (name >= key and (end == b"\0" or name < end) if end else name == key)
    ]


def read(keys: Keys, key: bytes, end: bytes, options: dict[str, Any]) -> list[Any]:
    """Return `[rows, more, count]`."""
    found = in_range(keys, key, end)
    rows = [] if options.get("count_only") else found
    for name in "mod", "create":
        low, high = options.get(f"min_{name}", 0), options.get(f"max_{name}") or 2**63
        rows = [row for row in rows if low <= row[FIELDS[name]] <= high]  # type: ignore[operator]
    column = FIELDS[options.get("sort", "key")]
    rows = sorted(rows, key=lambda row: row[column], reverse=options.get("descending", False))
    if options.get("keys_only"):
        rows = [row._replace(value=b"") for row in rows]
    limit = options.get("limit") or len(rows)
    return [[list(row) for row in rows[:limit]], len(rows) > limit, len(found)]


class Model:
    """The keys at each revision, and the changes between them."""

    def __init__(self, head: int) -> None:
        self.head = head
        self.keys: Keys = {}
        self.past: dict[int, Keys] = {head: {}}
        self.changes: list[tuple[int, bytes, KeyValue | None, KeyValue | None]] = []

    def at(self, revision: int) -> Keys:
        """Return the keys at a revision, or the current ones for 0."""
        if not revision:
            return self.keys
        return self.past[
            max((each for each in self.past if each <= revision), default=min(self.past))
        ]

    def change(self, revision: int, key: bytes, value: bytes | None, lease: int = 0) -> None:
        """Put a key, or delete it if the value is None."""
        old, new = self.keys.pop(key, None), None
        if value is not None:
            created, version = (old.create_revision, old.version + 1) if old else (revision, 1)
            new = self.keys[key] = KeyValue(key, value, created, revision, version, lease)
        self.changes.append((revision, key, new, old))
        self.head, self.past[revision] = revision, dict(self.keys)

    def txn(self, revision: int, before: Keys, args: list[Any]) -> list[Any]:
        """Apply a transaction whose compares see `before`."""
        succeeded = all(_holds(before, *compare) for compare in args[0])
        results = [self._item(revision, before, *item) for item in args[1 if succeeded else 2]]
        return [self.head, succeeded, results]

    def _item(self, revision: int, before: Keys, name: str, *args: Any) -> list[Any]:
        if name == "txn":
            return self.txn(revision, before, list(args))
        if name == "range":
            return [self.head, *read(self.at(args[2].get("revision", 0)), *args)]
        if name == "delete":
            rows = in_range(self.keys, *args[:2])
            for row in rows:
                self.change(revision, row.key, None)
            return [self.head, len(rows), list(map(list, rows))]
        key, value, lease, _ = args
        old = self.keys.get(key)
        if old is not None:
            value, lease = (
                old.value if value is None else value,
                old.lease if lease is None else lease,
            )
        self.change(revision, key, value, lease)
        return [revision, old and list(old)]


def _holds(keys: Keys, key: bytes, end: bytes, target: str, operator: str, operand: Any) -> bool:
    found = [row[FIELDS[target]] for row in in_range(keys, key, end)]
    if not found and target == "value":
        return False
    return all(OPERATORS[operator](each, operand) for each in found or [0])
