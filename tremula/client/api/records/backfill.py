"""Build and drop an index while other clients write to its collection.

The schema is a key that lists the collection's indexes, each as building, ready or dropping. An
index entry is a key that points to its record, the owner. A backfill adds the index as building,
writes the entries page by page behind a stored cursor, and then marks it as ready.

Every write depends on the revision of the schema. Once an index is in the schema, each write
therefore maintains it or is rejected, and a backfill only has to cover the older records. Each step
is one transaction that depends on the schema too, so any number of clients may run the steps.
"""

from functools import partial
from typing import Final

from tremula.client.api.records.optimistic import Transaction, read_keys, read_page, transact
from tremula.client.api.requesting import Requesting
from tremula.client.api.results import Entry
from tremula.effects import delete, put
from tremula.errors import partly_applied_if
from tremula.records.indexes import (
    BUILDING,
    DROPPING,
    READY,
    Index,
    Layout,
    UniqueViolation,
    Violation,
)

STEP_KEYS: Final = 100  # records and entries per transaction; a node accepts 1,000 operations
BACKFILL_VIOLATIONS_MAX: Final = 1_000  # a backfill stops after the step that reaches this


class Backfill:
    """One run of a backfill."""

    def __init__(self, layout: Layout, index: Index) -> None:
        self._layout = layout
        self._index = index
        self._cursor_key = layout.space.pack(("backfill", index.name))
        self._start_over(0)

    def _start_over(self, schema_revision: int) -> None:
        self._schema_revision = schema_revision
        self._after = ""  # the last record that this run has checked
        self._since = 0  # records with a later revision were indexed by their writers
        self._violations: list[Violation] = []

    async def run(self, client: Requesting) -> None:
        """Make the index ready. Raises UniqueViolation."""
        has_written = False
        while True:
            with partly_applied_if(has_written):
                step, results = await transact(client, self._prepare)
            has_written |= bool(results)
            if step is None:
                return
            self._after, violations, more = step
            self._violations += violations
            if len(self._violations) >= (BACKFILL_VIOLATIONS_MAX if more else 1):
                raise UniqueViolation.listing(self._violations)

    async def _prepare(self, txn: Transaction) -> tuple[str, list[Violation], bool] | None:
        """Prepare a step. Return its last record, its violations and whether records remain, or
        None if the index is ready."""
        layout, index = self._layout, self._index
        schema = await layout.read_schema(txn)
        if txn.reads[layout.schema_key] != self._schema_revision:
            self._start_over(txn.reads[layout.schema_key])  # the index may have been dropped
        if index.name not in schema:
            layout.write_schema(
                txn, schema | {index.name: {"unique": index.unique, "state": BUILDING}}
            )
            return "", [], True
        if schema[index.name]["state"] == DROPPING:
            await _prepare_drop(layout, index.name, txn, may_start=False)
            return "", [], True
        layout.maintained({index.name: schema[index.name]})
        if schema[index.name]["state"] == READY:
            return None
        after, violations, more = await self._prepare_page(txn)
        if self._violations or violations:
            return after, violations, more  # the stored cursor stays, so the next run rechecks them
        if more:
            txn.writes.append(put(self._cursor_key, layout.owner(after)))
        else:
            schema[index.name]["state"] = READY
            layout.write_schema(txn, schema)
            txn.writes.append(delete(self._cursor_key))
        return after, violations, more

    async def _prepare_page(self, txn: Transaction) -> tuple[str, list[Violation], bool]:
        """Add the missing entries of the next page of records to the transaction.

        Return the last record's key, the violations of a unique index, and whether records remain.
        """
        layout, after = self._layout, self._after
        for cursor in (await read_keys(txn.client, [self._cursor_key])).values():
            after = max(after, layout.record_key(cursor))
        limit = max(1, STEP_KEYS >> txn.conflicts)  # fewer records conflict less often
        page = await read_page(txn.client, layout.records.range(), limit, after or None)
        self._since = self._since or page.revision
        claims: list[tuple[str, str]] = []  # the keys of an entry and of its record
        more = page.more
        for record in page.entries:
            if len(claims) >= STEP_KEYS:
                more = True
                break
            after = record.key
            if record.mod_revision <= self._since:
                txn.reads[record.key] = record.mod_revision
                keys = layout.entry_keys(record.key, record.value or b"", self._index)
                claims += [(key, record.key) for key in keys]
        entries = await txn.get(*{key: None for key, _ in claims})
        violations = []
        for key, record_key in claims:
            owner = layout.owner(record_key)
            if key not in entries:
                entries[key] = Entry(
                    key, owner, create_revision=0, mod_revision=0, version=0, expires_ms=None
                )
                txn.writes.append(put(key, owner))
            elif entries[key].value != owner:
                violations.append(layout.violation(self._index, record_key, entries[key]))
        return after, violations, more


async def drop(client: Requesting, layout: Layout, name: str) -> None:
    """Remove an index. If a backfill adds it again meanwhile, the new one stays."""
    prepare = partial(_prepare_drop, layout, name)
    has_more, _ = await transact(client, partial(prepare, may_start=True))
    with partly_applied_if(True):
        while has_more:
            has_more, _ = await transact(client, partial(prepare, may_start=False))


async def _prepare_drop(layout: Layout, name: str, txn: Transaction, *, may_start: bool) -> bool:
    """Prepare a step of dropping an index. Return False if there is nothing left to do."""
    schema = await layout.read_schema(txn)
    if name not in schema or not (may_start or schema[name]["state"] == DROPPING):
        return False
    if schema[name]["state"] != DROPPING:
        schema[name]["state"] = DROPPING
        layout.write_schema(txn, schema)
        txn.writes.append(delete(layout.space.pack(("backfill", name))))
        return True
    page = await read_page(txn.client, layout.space["index", name].range(), STEP_KEYS)
    txn.writes += [delete(entry.key) for entry in page.entries]
    if not page.more:
        del schema[name]
        layout.write_schema(txn, schema)
    return True
