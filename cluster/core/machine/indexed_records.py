"""Report writes that bypass the indexes of a collection (tremula/records/indexes.py).

Only clients have the index functions, and a lookup cannot notice a record without an entry. But a
collection writes in transactions that compare its schema key, so a node can tell any other write.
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
    if cause is None or meta != apply.meta:  # they belong to the effects of another event
        reads = []
    collection = key
    for _ in range(min(key.count(RECORDS), _PREFIXES_TRIED)):
        collection = collection.rpartition(RECORDS)[0]
        schema_key = collection + _SCHEMA
        if schema_key in apply.compared_keys or any(read[0] == schema_key for read in reads):
            return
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
