"""`store.collection`: records and their indexes, inside the transaction of one attempt.

Records, index entries and the list of indexes (the schema) are ordinary keys. `Layout` computes
those keys, as it does for `client.collection`. This module reads and writes them through the
attempt's `Store`, so that they commit together with the event or job.
"""

from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

from tremula import effects
from tremula.effects import Effect
from tremula.records.indexes import KeyEntry, Layout, Record, UniqueViolation
from tremula.records.tuples import Key, Subspace
from tremula.runtime.api.stored_values import StoredValues
from tremula.values.read_sets import successor
from tremula.values.typed_json.changes import warn_once


class _Store(Protocol):
    _got: set[str]
    _writes: list[Effect]
    _values: StoredValues

    def _check_expiry(self, put: Sequence[Any], earlier: Iterable[Effect]) -> None: ...
    def _run[T](self, read: Coroutine[Any, Any, T]) -> T: ...
    def _write(self, effect: Effect) -> None: ...
    def _note_overwrite(self, key: str) -> None: ...
    async def _read_keys(self, keys: Iterable[str]) -> dict[str, bytes]: ...
    async def _read_range(
        self, start: str, end: str, limit: int | None, *, keys_only: bool = False
    ) -> dict[str, bytes]: ...


class _Entry(NamedTuple):
    key: str
    value: bytes
    mod_revision: int = 0


class _Operation:
    """The `Transaction` of one method. Its writes reach the store only if that succeeds."""

    def __init__(self, store: _Store, layout: Layout) -> None:
        self._store = store
        self._schema_key = layout.schema_key
        self.writes: list[Effect] = []

    async def get(self, *keys: str) -> dict[str, _Entry]:
        values = await self._store._read_keys(keys)
        return {key: _Entry(key, value) for key, value in values.items()}

    async def is_empty(self, bounds: tuple[str, str]) -> bool:
        """Return whether a collection whose schema was not found can be treated as new."""
        has_keys = partial(self._store._read_range, limit=1, keys_only=True)
        if not await has_keys(*bounds):
            return True
        # Another writer may have created the schema and the records since our first read. Carry on
        # in that case: the commit will conflict, which costs no attempt, unlike an error here.
        return bool(await has_keys(self._schema_key, successor(self._schema_key)))


class StoreCollection:
    """A collection whose reads and writes belong to a store. In an async function, await them."""

    def __init__(self, store: _Store, layout: Layout) -> None:
        self._store = store
        self._layout = layout

    @property
    def records(self) -> Subspace:
        """The subspace of the records without the indexes."""
        return self._layout.records

    def get(self, record_id: Key) -> Record | None:
        """Return a record, or None."""
        return self._store._run(self._get(record_id))

    def put(
        self, record_id: Key, value: Any, *, keep_ttl: bool | None = None, keep_unknown: bool = True
    ) -> None:
        """Write a record. Raises UniqueViolation, and then writes nothing.

        After a read of the record, the options are those of `update`.
        """
        data = self._layout.encode(value)
        return self._store._run(self._overwrite(record_id, data, keep_ttl, keep_unknown))

    def delete(self, record_id: Key) -> None:
        """Delete a record, if it exists."""
        return self._store._run(self._overwrite(record_id, None, None, keep_unknown=False))

    def update(
        self,
        record_id: Key,
        function: Callable[[Any], Any],
        *,
        keep_ttl: bool | None = None,
        keep_unknown: bool = True,
    ) -> Record | None:
        """Replace a record's value, or None, with `function(value)`. Return the new record.

        If its key has a TTL or a lease, `keep_ttl` must say whether to keep that. If the codec
        would drop fields that its class does not know, the event, job or step is postponed, unless
        you pass `keep_unknown=False`.
        """

        async def update() -> Record | None:
            change = partial(self._layout.updated, function=function)
            await self._write(record_id, change, keep_ttl, keep_unknown, was_got=True)
            return await self._get(record_id)

        return self._store._run(update())

    def lookup(self, index: str, value: Key) -> list[Record]:
        """Return the records that have exactly this value in an index, ordered by id."""
        return self._store._run(self._scan(index, self._layout.value_range(index, value), None))

    def scan(
        self,
        index: str | None = None,
        *,
        prefix: Key = (),
        start: Key = (),
        end: Key = (),
        limit: int | None = None,
    ) -> list[Record]:
        """Return the first `limit` records in the order of an index, or else of their ids.

        `prefix` fixes the leading elements. The remaining ones run from `start` up to but excluding
        `end`.
        """
        bounds = self._layout.order(index)[prefix].range(start, end)
        return self._store._run(self._scan(index, bounds, limit))

    async def _get(self, record_id: Key) -> Record | None:
        key = self.records.pack(record_id)
        found = await _Operation(self._store, self._layout).get(key)
        return self._layout.record(found[key]) if found else None

    async def _overwrite(
        self, record_id: Key, data: bytes | None, keep_ttl: bool | None, keep_unknown: bool
    ) -> None:
        key = self.records.pack(record_id)
        self._store._note_overwrite(key)
        was_got = key in self._store._got
        await self._write(record_id, lambda _: data, keep_ttl, keep_unknown, was_got=was_got)

    async def _write(
        self,
        record_id: Key,
        change: Callable[[KeyEntry | None], bytes | None],
        keep_ttl: bool | None,
        keep_unknown: bool,
        *,
        was_got: bool,
    ) -> None:
        layout = self._layout
        key = self.records.pack(record_id)
        while True:
            operation = _Operation(self._store, self._layout)
            before = await operation.get(layout.schema_key, key)
            schema = await layout.read_schema(operation)
            old = before.get(key)
            data = change(old)
            violations, _ = await layout.prepare_entries(operation, schema, key, old, data)
            # Another task of this attempt may have written them meanwhile.
            if before == await operation.get(layout.schema_key, key):
                break
        for warning in layout.unenforced(schema):
            warn_once(warning)
        if violations:
            raise UniqueViolation.listing(violations)
        write = effects.delete(key) if data is None else effects.put(key, data, keep_ttl=keep_ttl)
        if was_got and old is not None and data is not None:
            if keep_unknown:
                self._store._values.check_encoded(layout.codec, old.value, data)
            self._store._check_expiry(write.arguments, self._store._writes)
        for effect in (*operation.writes, write):
            self._store._write(effect)

    async def _scan(
        self, name: str | None, bounds: tuple[str, str], limit: int | None
    ) -> list[Record]:
        layout = self._layout
        operation = _Operation(self._store, self._layout)
        index = None if name is None else await layout.ready_index(operation, name)
        rows = await self._store._read_range(*bounds, limit)
        entries = [_Entry(key, value) for key, value in rows.items()]
        if index is None:
            return [layout.record(entry) for entry in entries]
        records = await operation.get(*map(layout.record_key, entries))
        found = []
        for entry in entries:
            record = records.get(layout.record_key(entry))
            if record and entry.key in layout.entry_keys(record.key, record.value, index):
                found.append(layout.record(record))
        return found
