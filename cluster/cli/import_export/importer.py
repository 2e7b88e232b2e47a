"""Write records to a cluster exactly once, in atomic batches with several in flight.

Each batch is one request with one (client_id, request_seq), so the client can safely retry it.
Batches that share a key are never in flight together, so the last record for a key in the file
wins.

Two positions let an interrupted import resume (`progress.py`). All records before `written` are
stored. Those from there to `sent` may be stored, so the next run compares them with the cluster.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, Protocol

import trio

from cluster.cli.import_export.batches import Batch, batches
from cluster.cli.import_export.lines import BadRecord
from cluster.cli.import_export.progress import ImportProgress, ProgressMismatch
from cluster.cli.import_export.records import Record
from tremula.client import Entry
from tremula.limits.keys import TTL_MS_MAX

RESERVE_BATCHES: Final = 32  # batches that may be sent before progress is saved again
EXPIRY_TOLERANCE_MS: Final = 10_000  # tolerance for expiry times: clock skew and request latency


class ImportTarget(Protocol):
    """The cluster operations that a key import needs."""

    async def write(self, records: Sequence[Record]) -> None:
        """Write the records atomically, each with its `ttl_ms`."""

    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Return the current entry of each key, or None if it does not exist."""


@dataclass(slots=True, kw_only=True)
class Imported:
    """The totals of a key import."""

    records: int = 0  # records of the file processed so far, by all runs
    written: int = 0  # by this run
    unchanged: int = 0  # skipped by this run because the cluster already had them
    expired: int = 0  # skipped by this run because they had expired


class Importer:
    """One run of a key import."""

    def __init__(
        self,
        target: ImportTarget,
        progress: ImportProgress,
        *,
        save: Callable[[ImportProgress], None],
        wall_ms: Callable[[], int],
        records_max: int,
        in_flight_max: int,
        changed_only: bool = False,
        notify: Callable[[int], None] = lambda records: None,
    ) -> None:
        self.progress = progress
        self._totals = Imported()
        self._target = target
        self._save = save
        self._wall_ms = wall_ms
        self._records_max = records_max
        self._slots = trio.Semaphore(in_flight_max)
        self._maybe_sent_below = progress.sent
        self._changed_only = changed_only
        self._notify = notify
        self._keys_in_flight: set[str] = set()
        self._batch_finished = trio.lowlevel.ParkingLot()
        # first -> (end, digest) of batches that were written while an earlier one is pending
        self._done: dict[int, tuple[int, str]] = {}

    async def run(self, records: Iterable[Record]) -> Imported:
        """Write all records. Progress is saved even on an error or cancellation."""
        failure: BadRecord | ProgressMismatch | None = None
        try:
            async with trio.open_nursery() as nursery:
                try:
                    for batch in batches(records, self.progress, self._records_max):
                        await self._start(batch, nursery)
                except (BadRecord, ProgressMismatch) as error:
                    failure = error  # let the batches in flight finish first
            if failure is not None:
                raise failure
            self.progress = replace(self.progress, complete=True)
        finally:
            self._save(self.progress)
        return replace(self._totals, records=self.progress.written)

    async def _start(self, batch: Batch[Record], nursery: trio.Nursery) -> None:
        await self._slots.acquire()
        keys = {record.key for record in batch.records}
        while not self._keys_in_flight.isdisjoint(keys):
            await self._batch_finished.park()
        self._reserve(batch)
        self._keys_in_flight |= keys
        nursery.start_soon(self._write, batch)

    def _reserve(self, batch: Batch[Record]) -> None:
        """Save the fact that the batch may have been sent, before sending it."""
        if batch.end > self.progress.sent:
            beyond = batch.end + RESERVE_BATCHES * self._records_max
            self.progress = replace(self.progress, sent=beyond)
            self._save(self.progress)

    async def _write(self, batch: Batch[Record]) -> None:
        wall_ms = self._wall_ms()
        alive = [each for record in batch.records if (each := _with_remaining_ttl(record, wall_ms))]
        records = alive
        if self._changed_only or batch.first < self._maybe_sent_below:
            found = await self._target.read([record.key for record in alive])
            pairs = zip(alive, found, strict=True)
            records = [
                record for record, entry in pairs if not _is_unchanged(record, entry, wall_ms)
            ]
        if records:
            await self._target.write(records)
        self._totals.written += len(records)
        self._totals.unchanged += len(alive) - len(records)
        self._totals.expired += len(batch.records) - len(alive)
        self._keys_in_flight.difference_update(record.key for record in batch.records)
        self._done[batch.first] = batch.end, batch.digest
        while (reached := self._done.pop(self.progress.written, None)) is not None:
            end, digest = reached
            self.progress = replace(self.progress, written=end, digest=digest)
        self._notify(len(batch.records))
        self._slots.release()
        self._batch_finished.unpark_all()


def _with_remaining_ttl(record: Record, wall_ms: int) -> Record | None:
    """Return the record with its remaining lifetime as `ttl_ms`, or None if it has expired."""
    if record.expires_ms is None or record.ttl_ms is not None:
        return record
    remaining_ms = record.expires_ms - wall_ms
    return record._replace(ttl_ms=min(remaining_ms, TTL_MS_MAX)) if remaining_ms > 0 else None


def _is_unchanged(record: Record, entry: Entry | None, wall_ms: int) -> bool:
    """Return whether the key already has this value and about the same expiry time."""
    if entry is None or entry.value != record.value:
        return False
    if record.ttl_ms is None or entry.expires_ms is None:
        return record.ttl_ms is entry.expires_ms
    return abs(wall_ms + record.ttl_ms - entry.expires_ms) <= EXPIRY_TOLERANCE_MS
