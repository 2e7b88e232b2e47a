"""Split a file's records into batches, starting where a previous import stopped.

A running digest covers all records from the start of the file. The importer saves it with its
progress, so that the next run can verify that the records which it skips are unchanged.
"""

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import Final, NamedTuple, Protocol

from cluster.cli.import_export.lines import BadRecord
from cluster.cli.import_export.progress import ImportProgress, ProgressMismatch

BATCH_BYTES_MAX: Final = 1 << 20  # a quarter of the request limit; more only adds latency


class FileRecord(Protocol):
    """The properties that batching needs from a record."""

    @property
    def size_bytes(self) -> int: ...

    @property
    def identity(self) -> bytes:
        """Bytes that are equal for two records only if the records are equal."""


class Batch[RecordT: FileRecord](NamedTuple):
    """Consecutive records. `first` is the index of the first one in the file."""

    first: int
    records: list[RecordT]
    digest: str = ""  # covers all records up to the end of this batch

    @property
    def end(self) -> int:
        return self.first + len(self.records)


def batches[RecordT: FileRecord](
    records: Iterable[RecordT], saved: ImportProgress, records_max: int
) -> Iterator[Batch[RecordT]]:
    """Split records into batches, skipping those that `saved` marks as written.

    Raise ProgressMismatch if the skipped records do not match the saved digest. Records before a
    bad line are yielded before its BadRecord is raised.
    """
    digest = blake2b(digest_size=16)
    batch = Batch[RecordT](saved.written, [])
    size = number = 0
    try:
        for record in records:
            if number == saved.written:
                _check_digest(saved, digest.hexdigest())
            size_bytes = record.size_bytes
            full = len(batch.records) >= records_max or size + size_bytes > BATCH_BYTES_MAX
            if batch.records and full:
                yield batch._replace(digest=digest.hexdigest())
                batch, size = Batch[RecordT](number, []), 0
            digest.update(record.identity)
            number += 1
            if number > saved.written:
                batch.records.append(record)
                size += size_bytes
        if number <= saved.written:
            _check_digest(saved, digest.hexdigest())
    except BadRecord:
        if batch.records:
            yield batch._replace(digest=digest.hexdigest())
        raise
    if batch.records:
        yield batch._replace(digest=digest.hexdigest())


def _check_digest(saved: ImportProgress, digest: str) -> None:
    if saved.written and saved.digest != digest:
        raise ProgressMismatch(f"the first {saved.written} records are not those imported before")
