"""The keys of a `FakeCluster`."""

from operator import eq, ge, gt, le, lt, ne
from typing import Any, Final

from tremula.client.api.results import Entry
from tremula.errors import Rejected
from tremula.events.addressing import KEY_CHANGES
from tremula.testing.fake_log import NO_TRACE, FakeLog, first_page, unsupported
from tremula.values import read_sets
from tremula.values.counters import incremented

WRITTEN, DELETED, EXPIRED = KEY_CHANGES
_OPERATORS: Final[dict[str, Any]] = {"=": eq, "!=": ne, "<": lt, ">": gt, "<=": le, ">=": ge}
_OPERAND_TYPES: Final = {
    "value": bytes, "exists": bool, "version": int, "create_revision": int, "mod_revision": int,
}  # fmt: skip


class FakeStore:
    """Most methods are requests, with the protocol's arguments and results."""

    def __init__(self, log: FakeLog) -> None:
        self._log = log
        self._keys: dict[str, Entry] = log.new_table()
        self._expiry_ms: dict[str, int] = log.new_table()

    def get(self, key: str, level: object = None) -> Entry | None:
        return self._keys.get(key)

    def range(
        self,
        start: str,
        end: str | None = None,
        limit: int | None = None,
        after: str | None = None,
        keys_only: bool | None = None,
        level: object = None,
    ) -> list[Any]:
        entries = [each for each in self._between(start, end) if each.key > (after or "")]
        rows = [(each.key, None, *each[2:]) if keys_only else each for each in entries]
        return [*first_page(rows, limit), self._log.revision]

    def count(self, start: str, end: str | None = None, level: object = None) -> int:
        return len(self._between(start, end))

    def check(self, reads: list[Any], reserve_ms: int | None = None) -> None:
        for key, expected in reads:
            if not self._is_unchanged(key, expected):
                raise Rejected(read_sets.CONFLICT, f'another writer has changed the key "{key}"')

    def compare(self, key: str, field: str, operator: str, operand: Any) -> bool:
        """Evaluate a condition of `txn`."""
        if field == "lock":
            raise unsupported("locks")
        operators = ("=", "!=") if field == "exists" else _OPERATORS
        if type(operand) is not _OPERAND_TYPES.get(field) or operator not in operators:
            raise Rejected("malformed", f"txn: cannot compare {field} {operator} {operand!r}")
        entry = self._keys.get(key)
        if field == "value" and entry is None:
            return False
        found = entry is not None if field == "exists" else getattr(entry, field, 0)
        return bool(_OPERATORS[operator](found, operand))

    def put(
        self,
        key: str,
        value: bytes,
        ttl_ms: int | None = None,
        expected_revision: int | None = None,
        lease: int | None = None,
        keep_ttl: bool | None = None,
    ) -> int:
        if lease is not None:
            raise unsupported("leases")
        old = self._entry_at(key, expected_revision)
        if old and keep_ttl:
            expires_ms = old.expires_ms
        elif ttl_ms is None:
            expires_ms = None
            self._expiry_ms.pop(key, None)
        else:
            expires_ms = self._log.wall_ms() + ttl_ms
            self._expiry_ms[key] = self._log.elapsed_ms + ttl_ms
        revision = self._log.revision + 1
        new = self._keys[key] = Entry(
            key=key,
            value=value,
            create_revision=old.create_revision if old else revision,
            mod_revision=revision,
            version=old.version + 1 if old else 1,
            expires_ms=expires_ms,
        )
        previous = old.mod_revision if old else 0
        data = (value, new.create_revision, new.version, previous, expires_ms)
        return self._log.append(WRITTEN, key, data)

    def increment(
        self,
        key: str,
        amount: int | None = None,
        ttl_ms: int | None = None,
        lease: int | None = None,
    ) -> Entry:
        old = self._keys.get(key)
        try:
            value = incremented(old.value if old else None, 1 if amount is None else amount)
        except ValueError as problem:
            raise Rejected("invalid_counter", f'cannot increment key "{key}": {problem}') from None
        self.put(key, value, ttl_ms, lease=lease, keep_ttl=True)
        return self._keys[key]

    def delete(self, key: str, expected_revision: int | None = None) -> int:
        if self._entry_at(key, expected_revision) is None:
            return 0
        old = self._remove(key)
        return self._log.append(DELETED, key, (old.mod_revision, old.version))

    def due_times(self) -> list[int]:
        return list(self._expiry_ms.values())

    def apply_due(self) -> None:
        for key, expiry_ms in list(self._expiry_ms.items()):
            if expiry_ms <= self._log.elapsed_ms:
                old = self._remove(key)
                data = (old.mod_revision, old.version, old.expires_ms)
                self._log.append(EXPIRED, key, data, NO_TRACE)

    def _remove(self, key: str) -> Entry:
        self._expiry_ms.pop(key, None)
        return self._keys.pop(key)

    def _between(self, start: str, end: str | None) -> list[Entry]:
        end = read_sets.successor(start) if end is None else end
        keys = sorted(key for key in self._keys if read_sets.is_within(key, start, end))
        return [self._keys[key] for key in keys]

    def _is_unchanged(self, key: str, expected: Any) -> bool:
        if not read_sets.is_range(expected):
            entry = self._keys.get(key)
            return bool(read_sets.fingerprint(entry.value if entry else None) == expected)
        read = read_sets.Range(*expected)
        rows = {each.key: each.value or b"" for each in self._between(key, read.end)}
        return read == read_sets.Range.of(read.end, rows, keys_only=read.size_bytes is None)

    def _entry_at(self, key: str, expected_revision: int | None) -> Entry | None:
        entry = self._keys.get(key)
        found = entry.mod_revision if entry else 0
        if expected_revision not in (None, found):
            detail = f'key "{key}" is at revision {found}, expected {expected_revision}'
            raise Rejected("revision_mismatch", detail)
        return entry
