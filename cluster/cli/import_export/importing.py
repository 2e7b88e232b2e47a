"""Progress tracking and error handling shared by `kv import` and `event import`.

`Import.run` opens the file, loads the progress of an earlier run (`progress.py`), and calls the
command's importer. A file that was imported completely is skipped if it is unchanged, continued if
it has grown, and imported again if its first records have changed. A pipe cannot be resumed.
"""

import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, BinaryIO, Final, NamedTuple, cast

import msgpack
import trio
import typer

from cluster.cli.console.outcome import DISK_FULL_ERRNOS, Exit, Failure, failure_of
from cluster.cli.framework.event_output import cluster_id_of
from cluster.cli.framework.files import STDIN, open_input, progress_bar
from cluster.cli.framework.session import Cli, unwrap_error
from cluster.cli.import_export import progress as state
from cluster.cli.import_export.lines import BadRecord, RefusedFile, decode_chunks
from cluster.cli.import_export.records import Record
from tremula.client import TrioClient
from tremula.errors import TremulaError
from tremula.values.encoding import Source

IMPORT_TIMEOUT_S: Final = 120.0  # long enough for an election, a restart or a short partition


Encoding = Annotated[
    str | None,
    typer.Option(
        "--encoding", help="Encoding of a file that is not UTF-8 and has no BOM, such as cp1252."
    ),
]
Restart = Annotated[
    bool, typer.Option("--restart", help="Ignore the progress of an earlier import of this file.")
]


class ImportContext(NamedTuple):
    """The inputs and callbacks of an importer."""

    client: TrioClient
    text: Iterator[str]
    progress: state.ImportProgress
    save: Callable[[state.ImportProgress], None]
    notify: Callable[[int], None]  # advances the progress bar by a number of records


@dataclass(frozen=True, slots=True, kw_only=True)
class Import:
    """The import of one file into a cluster."""

    cli: Cli
    file: Path
    encoding: str | None
    restart: bool
    break_glass: str | None
    compares: bool = False  # the importer writes only what differs
    deduplication_ms: int | None = None  # how long the cluster deduplicates the records

    async def run[Result](
        self, importer: Callable[[ImportContext], Awaitable[Result]]
    ) -> Result | int:
        """Return the result, or the record count if the unchanged file was already imported."""
        self._check_encoding()
        with open_input(self.file) as stream:
            timeout_s = max(self.cli.timeout_s, IMPORT_TIMEOUT_S)
            async with self.cli.writer(self.break_glass, timeout_s=timeout_s) as client:
                fresh = self._new_progress(await cluster_id_of(self.cli, client))
                last = self._previous_progress(fresh)
                if last.complete and last.matches_file(fresh):
                    return last.written
                self._report_resume(last)
                try:
                    return await self._attempt(
                        importer, client, stream, last.for_changed_file(fresh)
                    )
                except state.ProgressMismatch as error:
                    if not last.complete:
                        raise _mismatch(error) from None
                self.cli.out.note(
                    f"{self.file} has changed at its start; importing it from the beginning"
                )
                stream.seek(0)
                return await self._attempt(importer, client, stream, fresh)

    @property
    def _is_resumable(self) -> bool:
        # /dev/stdin is a different file each time
        return self.file != STDIN and self.file.is_file() and self.file.parts[:2] != ("/", "dev")

    def _new_progress(self, cluster_id: str) -> state.ImportProgress:
        if self._is_resumable:
            return state.start(self.file, cluster_id)
        return state.ImportProgress(cluster_id=cluster_id, size_bytes=0, modified_ns=0)

    def _previous_progress(self, fresh: state.ImportProgress) -> state.ImportProgress:
        """Return the progress of the previous import of this file, if it applies."""
        if self.restart or not self._is_resumable:
            return fresh
        try:
            last = state.resume(self.file, fresh.cluster_id)
        except state.ProgressMismatch as error:
            raise _mismatch(error) from None
        is_done = last.complete or not last.matches_file(fresh)
        return fresh if self.compares and is_done else last

    def _report_resume(self, last: state.ImportProgress) -> None:
        if last.sent:
            self.cli.out.note(f"resuming after {last.written} records")
        maybe_sent = last.sent - last.written
        if self.deduplication_ms is not None and maybe_sent > 0:
            saved_ms = state.progress_path(self.file).stat().st_mtime_ns // 1_000_000
            if time.time_ns() // 1_000_000 - saved_ms >= self.deduplication_ms:
                self.cli.out.note(
                    f"the {maybe_sent} records after that may be duplicated: the deduplication "
                    "window has passed"
                )

    async def _attempt[Result](
        self,
        importer: Callable[[ImportContext], Awaitable[Result]],
        client: TrioClient,
        stream: BinaryIO,
        initial: state.ImportProgress,
    ) -> Result:
        """Run the importer from `initial`, with callbacks that show and save its progress."""
        seen, reached, is_saved = 0, initial, self._is_resumable

        def notify(records: int) -> None:
            nonlocal seen
            seen += records
            advance(stream.tell() if self._is_resumable else 0, seen)

        def save(progress: state.ImportProgress) -> None:
            nonlocal reached, is_saved
            reached = progress
            if not is_saved or progress == initial:
                return  # keep the old progress until this import writes
            try:
                state.save(self.file, progress)
            except OSError as error:
                if error.errno in DISK_FULL_ERRNOS:
                    raise
                is_saved = False
                self.cli.out.note(
                    f"cannot save progress, so this import cannot be resumed: {error}"
                )

        text = decode_chunks(cast(Source, stream), self.encoding)
        with progress_bar(self.cli, initial.size_bytes or None) as advance:
            try:
                return await importer(ImportContext(client, text, initial, save, notify))
            except BaseException as error:
                cause = unwrap_error(error)
                if isinstance(cause, state.ProgressMismatch):
                    raise cause from None
                raise self._failure(cause, reached.written) or error from None

    def _failure(self, cause: BaseException, written: int) -> Failure | None:
        again = "Records imported so far are kept."
        if self._is_resumable:
            again += " Run the same command again to resume."
        if self.deduplication_ms is not None:
            again += f" Within {self.deduplication_ms // 60_000} minutes, no record is duplicated."
        if isinstance(cause, RefusedFile):
            return Failure(f"{self.file}, {cause}", hint="Nothing was imported.")
        if isinstance(cause, BadRecord):
            return Failure(f"{self.file}, {cause}", hint=f"Fix the file. {again}")
        if isinstance(cause, TremulaError):
            known = failure_of(cause)
            message = f"stopped after {written} records: {cause.message()}"
            return Failure(message, hint=again, code=known.code if known else Exit.DEFINITE_ERROR)
        return None

    def _check_encoding(self) -> None:
        try:
            " ".encode(self.encoding or "utf-8")
        except LookupError:
            message = f"--encoding: unknown encoding {self.encoding!r}"
            raise typer.BadParameter(message) from None


@asynccontextmanager
async def spooled(records: Iterable[Record]) -> AsyncIterator[Iterator[Record]]:
    """Parse all records before the block gets the first one. Raises RefusedFile.

    They wait in an unnamed temporary file, because a pipe can be read only once.
    """
    packer = msgpack.Packer()
    with tempfile.TemporaryFile() as spool:
        try:
            for number, record in enumerate(records):
                spool.write(packer.pack(record))
                if number % 100 == 0:
                    await trio.lowlevel.checkpoint()  # for Ctrl-C and the connection
        except BadRecord as error:
            raise RefusedFile(error.line, error.detail) from None
        spool.seek(0)
        yield map(Record._make, msgpack.Unpacker(spool))


def _mismatch(error: state.ProgressMismatch) -> Failure:
    hint = "Use --restart to ignore the earlier import."
    return Failure(str(error), hint=hint, code=Exit.USAGE)
