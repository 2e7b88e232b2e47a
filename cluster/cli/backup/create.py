"""`cluster backup create`: download a backup from a running cluster."""

import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, BinaryIO

import typer

from cluster.cli.backup.download import download_backup
from cluster.cli.backup.files import (
    PassphraseFile,
    describe,
    load_passphrase,
)
from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.framework.files import STDIN, output_path, show_progress
from cluster.cli.framework.session import Cli
from cluster.core.system.blocking import in_thread
from cluster.core.system.private_files import open_private
from cluster.features.backup.atomic_file import AtomicFile
from tremula.errors import OutcomeUnknown, Rejected, TremulaError
from tremula.values.units import format_size

Destination = tuple[Callable[[bytes], object], Callable[[], None]]  # write, and commit


async def create(
    cli: Cli,
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE", parser=output_path, help="Where to write it, or - for standard output."
        ),
    ],
    passphrase_file: PassphraseFile = None,
    is_local: Annotated[
        bool,
        typer.Option(
            "--local", help="Back up the node's state even without a quorum. It may be stale."
        ),
    ] = False,
) -> None:
    """Back up the running cluster through any node.

    The backup has every write that was acknowledged before it began, including secrets, and needs
    the admin grant. It is encrypted if a passphrase is given. FILE gets mode 0600, and replaces an
    existing file only when it is complete.
    """
    passphrase = load_passphrase(passphrase_file, is_new=True)
    name = "standard output" if file == STDIN else str(file)
    with _open_destination(file, name) as (write, commit):
        async with cli.client() as client:
            try:
                with show_progress(cli.out, "backing up") as progress:
                    writer = await download_backup(client, write, passphrase, progress, is_local)
                await in_thread(commit)
            except OSError as error:
                raise Failure(f"cannot write {name}: {error.strerror}") from None
            except (OutcomeUnknown, Rejected) as error:
                if error.code == "backup_failed":
                    raise
                message, hint = f"the backup was interrupted: {error}", "Run the command again."
                raise Failure(message, hint=hint, code=Exit.UNAVAILABLE) from None
            with suppress(TremulaError):  # the backup is good even if the node never hears of it
                await client.request("backup.finish", timeout="2s")
    text = f"wrote {name} ({format_size(writer.size)}): {describe(writer.manifest)}"
    fields = {"file": str(file), "file_bytes": writer.size, **asdict(writer.manifest)}
    if not _is_standard_output(file):
        cli.out.print_result(text, fields)
    elif cli.out.as_json:
        cli.out.json_note(fields)
    else:
        cli.out.note(text)


@contextmanager
def _open_destination(file: Path, name: str) -> Iterator[Destination]:
    """Open a new file, or what cannot be replaced: standard output, a pipe or a device."""
    opened: BinaryIO | AtomicFile
    try:
        if _is_standard_output(file):
            opened = os.fdopen(sys.stdout.fileno(), "wb", closefd=False)
        elif file.exists() and not file.is_file():
            opened = open(file, "wb", opener=open_private)  # noqa: SIM115 - below
        else:
            opened = AtomicFile(Path(os.path.realpath(file)))
    except OSError as error:
        raise Failure(f"cannot write {name}: {error.strerror}", code=Exit.USAGE) from None
    if isinstance(opened, AtomicFile):
        with closing(opened):
            yield opened.write, opened.commit
        return
    try:
        yield _prepare_stream(opened)
    finally:
        with suppress(OSError):  # the failed write has been reported
            opened.close()


def _prepare_stream(stream: BinaryIO) -> Destination:
    if stream.isatty():
        hint = "Name a file, or redirect standard output."
        raise Failure("a backup cannot be written to a terminal", hint=hint, code=Exit.USAGE)
    is_file = stat.S_ISREG(os.fstat(stream.fileno()).st_mode)
    with suppress(OSError, AttributeError):  # the file of another user, or Windows
        os.set_blocking(stream.fileno(), True)
        if is_file:  # the shell has created it according to the umask
            os.fchmod(stream.fileno(), 0o600)

    def commit() -> None:
        stream.flush()
        if is_file:
            os.fsync(stream.fileno())

    return stream.write, commit


def _is_standard_output(file: Path) -> bool:
    return file in (STDIN, Path("/dev/stdout"))
