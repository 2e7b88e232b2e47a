"""Records with secondary indexes, built on ranges and transactions (docs/guides/indexes.md).

users = client.collection("users", [Index("email", lambda user: user["email"], unique=True)])
await users.put(1, {"email": "ann@example.com"})
[ann] = await users.lookup("email", "ann@example.com")
"""

import json
import logging
from collections.abc import AsyncGenerator, Callable
from typing import Any, Final

from tremula.client.api import effects
from tremula.client.api.records.backfill import Backfill, drop
from tremula.client.api.records.optimistic import Transaction, read_keys, transact
from tremula.client.api.records.scans import Scan
from tremula.client.api.requesting import Requesting
from tremula.client.api.results import Entry, Page
from tremula.client.connection.drivers import CALLING_BACK
from tremula.errors import Rejected
from tremula.records.indexes import (
    Index,
    Layout,
    Record,
    Schema,
    UniqueViolation,
    Violation,
)
from tremula.records.tuples import Key, Subspace
from tremula.values import expiries, hazards

PAGE_RECORDS: Final = 100

log: Final = logging.getLogger("tremula.client")


class Collection:
    """The records in a subspace. A write changes a record and its index entries atomically."""

    def __init__(self, client: Requesting, layout: Layout) -> None:
        self._client = client
        self._layout = layout
        self._reported: set[str] = set()  # the warnings about unique indexes
        self._damaged: set[str] = set()  # the indexes that were found not to match a record

    @property
    def records(self) -> Subspace:
        """The subspace of the records without the indexes, for watches and handlers."""
        return self._layout.records

    async def get(self, record_id: Key) -> Record | None:
        """Return a record, or None."""
        key = self.records.pack(record_id)
        found = await read_keys(self._client, [key])
        return self._layout.record(found[key]) if found else None

    async def put(self, record_id: Key, value: Any, *, expected_revision: int | None = None) -> int:
        """Write a record and return its revision. Raises UniqueViolation.

        With `expected_revision`, the record must be at that revision; 0 means that it must not
        exist.
        """
        data = self._layout.encode(value)
        return (await self._write(record_id, lambda _: data, expected_revision))[1]

    async def delete(self, record_id: Key, *, expected_revision: int | None = None) -> int:
        """Delete a record. Return the revision, or 0 if the record did not exist."""
        return (await self._write(record_id, lambda _: None, expected_revision))[1]

    async def update(
        self,
        record_id: Key,
        function: Callable[[Any], Any],
        *,
        keep_ttl: bool | None = None,
        keep_unknown: bool = True,
    ) -> Record | None:
        """Replace a record's value with `function(value)`, and return the new record.

        The function gets None for a missing record, and returns the new value. It runs again after
        a conflict, so it must have no side effects, and it must not use the client.

        Raises HazardError if the record's key has a TTL or a lease, unless `keep_ttl` says whether
        to keep that. It also does if the codec would drop fields that its class does not know,
        unless you pass `keep_unknown=False`.
        """

        def change(old: Entry | None) -> bytes | None:
            previous = CALLING_BACK.set(self._client.driver)
            try:
                data = self._layout.updated(old, function)
            finally:
                CALLING_BACK.reset(previous)
            if old is not None and data is not None:
                if keep_unknown and self._layout.codec is not json:
                    from tremula.runtime.api.stored_values import StoredValues  # slow to import

                    StoredValues().check_encoded(self._layout.codec, old.value or b"", data)
                if keep_ttl is None and expiries.is_in_row(old):
                    hazards.report_lost_expiry(old.key)
            return data

        data, revision = await self._write(record_id, change, None, keep_ttl)
        if data is None:
            return None
        key = self.records.pack(record_id)
        entry = Entry(
            key, data, create_revision=0, mod_revision=revision, version=0, expires_ms=None
        )
        return self._layout.record(entry)

    async def lookup(self, index: str, value: Key) -> list[Record]:
        """Return the records that have exactly this value in an index, ordered by id."""
        # No record can move within one value.
        scan = Scan(self._client, self._layout.value_range(index, value), is_checked=False)
        return [record async for record in self._scan(index, scan)]

    def scan(
        self, index: str | None = None, *, prefix: Key = (), start: Key = (), end: Key = ()
    ) -> AsyncGenerator[Record]:
        """Yield records in the order of an index, or else of their ids.

        `prefix` fixes the leading elements. The remaining ones run from `start` up to but excluding
        `end`. Records are read page by page. If concurrent writes make the pages inconsistent,
        it logs a warning.
        """
        bounds = self._layout.order(index)[prefix].range(start, end)
        return self._scan(index, Scan(self._client, bounds))

    async def backfill(self, index: str) -> None:
        """Add an index to the existing records, or resume doing so. Raises UniqueViolation.

        From its start on, clients that do not declare the index cannot write to the collection.
        """
        await Backfill(self._layout, self._layout.index(index)).run(self._client)

    async def drop_index(self, index: str) -> None:
        """Remove an index and its entries, if it exists. It need not be declared."""
        await drop(self._client, self._layout, index)

    async def _write(
        self,
        record_id: Key,
        change: Callable[[Entry | None], bytes | None],
        expected: int | None,
        keep_ttl: bool | None = None,
    ) -> tuple[bytes | None, int]:
        """Store what `change` returns, or delete for None. Return it and the revision."""
        layout, key = self._layout, self.records.pack(record_id)

        async def prepare(txn: Transaction) -> tuple[bytes | None, list[Violation], list[str]]:
            schema = await layout.read_schema(txn)
            self._report_unenforced(schema)
            old = (await txn.get(key)).get(key)
            if expected is not None and expected != txn.reads[key]:
                detail = f'key "{key}" is at revision {txn.reads[key]}, expected {expected}'
                raise Rejected("revision_mismatch", detail)
            data = change(old)
            violations, damaged = await layout.prepare_entries(txn, schema, key, old, data)
            txn.writes.append(
                effects.delete(key) if data is None else effects.put(key, data, keep_ttl=keep_ttl)
            )
            if violations:
                txn.writes.clear()
            return data, violations, damaged

        (data, violations, damaged), revisions = await transact(self._client, prepare)
        for name in damaged:
            self._report_damage(name, key)
        if violations:
            raise UniqueViolation.listing(violations)
        return data, revisions[-1]

    def _report_unenforced(self, schema: Schema) -> None:
        for warning in self._layout.unenforced(schema):
            if warning not in self._reported:
                self._reported.add(warning)
                log.warning(warning)

    def _report_damage(self, index: str, key: str) -> None:
        if index not in self._damaged:
            self._damaged.add(index)
            log.warning(
                'the index "%s" does not match the record %s, which was written outside the '
                "collection or with another index function; drop the index and backfill it",
                index,
                key,
            )

    async def _scan(self, name: str | None, scan: Scan) -> AsyncGenerator[Record]:
        index = None if name is None else await self._ready_index(name)
        while (page := await scan.next_page(PAGE_RECORDS)) is not None:
            entries = page.entries if index is None else await self._read_records(index, page, scan)
            for record in entries:
                yield self._layout.record(record)

    async def _read_records(self, index: Index, page: Page, scan: Scan) -> list[Entry]:
        """Read the records of index entries, except those that no longer have their entry."""
        layout = self._layout
        keys = {entry.key: layout.record_key(entry) for entry in page.entries}
        records = await read_keys(self._client, dict.fromkeys(keys.values()))
        await self._ready_index(index.name)  # a drop may have deleted entries of this page
        found = []
        for entry_key, key in keys.items():
            if (record := records.get(key)) is None:
                continue
            if entry_key in layout.entry_keys(key, record.value or b"", index):
                found.append(record)
            elif record.mod_revision <= page.revision:  # unchanged since the entries were read
                self._report_damage(index.name, key)
            else:
                scan.report_change()
        return found

    async def _ready_index(self, name: str) -> Index:
        return await self._layout.ready_index(Transaction(self._client), name)
