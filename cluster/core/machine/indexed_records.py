"""Warn about writes that bypass the indexes of a collection (tremula/records/indexes.py).

A *collection* is a feature of the client. It stores each record under `PREFIXrecords#ID`, lists its
indexes in the key `PREFIXschema#`, and updates the index entries together with the record. A plain
put or delete of a record leaves those entries stale. Lookups cannot notice that, and a node cannot
repair it, because only clients have the functions that compute the entries.

A node can detect it, though. A collection's own writes always check its schema key, either in the
compares of a transaction or in the `kv.check` that begins a handler's effects. So kv.py calls
`report_bypass` for each changed record, and a change without that check is logged.
"""

from typing import Final

from cluster.core.machine.apply_context import ApplyContext
from tremula.events.event import expand_meta
from tremula.protocol import FORWARDED_PATH

RECORDS: Final = "records#"  # follows the collection's prefix in the key of each record
_SCHEMA: Final = "schema#"
_PREFIXES_TRIED: Final = 2  # an id may contain RECORDS too, but each try costs a query
_REPORT_INTERVAL_MS: Final = 60_000


class _Reported:
    """The collections that were reported in the current interval."""

    def __init__(self) -> None:
        self.until_ms = 0
        self.collections: set[str] = set()


def report_bypass(apply: ApplyContext, key: str) -> None:
    """Warn if the key that has just changed is a record whose indexes were not updated."""
    _, _, cause, _, _ = expand_meta(apply.meta)
    if str(cause).startswith(FORWARDED_PATH):  # a mirror copies the index entries too
        return
    meta, reads = apply.last_check
    if cause is None or meta != apply.meta:  # the last `kv.check` was for another event
        reads = []
    collection = key
    for _ in range(min(key.count(RECORDS), _PREFIXES_TRIED)):
        collection = collection.rpartition(RECORDS)[0]
        schema_key = collection + _SCHEMA
        if schema_key in apply.compared_keys or any(read[0] == schema_key for read in reads):
            return
        # The collection has indexes if its schema is more than an empty JSON object.
        query = "SELECT length(value) > length('{}') FROM kv WHERE key = ?"
        if apply.execute(query, (schema_key,)).get:
            _warn(apply, collection)
            return


def _warn(apply: ApplyContext, collection: str) -> None:
    reported = apply.states[_Reported]
    if apply.elapsed_ms >= reported.until_ms:
        reported.until_ms = apply.elapsed_ms + _REPORT_INTERVAL_MS
        reported.collections.clear()
    if collection not in reported.collections:
        reported.collections.add(collection)
        apply.warn(
            "a record was changed outside its collection, so lookups may be wrong: drop the"
            " indexes and backfill them",
            collection=collection,
            revision=apply.revision,
            actor=apply.actor,
        )
