"""Shared parts of the backup commands: passphrases, errors and progress."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, BinaryIO, Final

import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.times import show_time
from cluster.cli.framework.files import STDIN, open_input
from cluster.features.backup import archive
from cluster.features.backup.archive import BackupError, Manifest, PassphraseError
from tremula.values.units import format_size

PASSPHRASE_VARIABLE: Final = "TREMULA_BACKUP_PASSPHRASE"

BackupFile = Annotated[
    Path, typer.Argument(metavar="FILE", help="The backup, or - to read standard input.")
]
PassphraseFile = Annotated[
    Path | None,
    typer.Option(
        "--passphrase-file",
        envvar=f"{PASSPHRASE_VARIABLE}_FILE",
        help="File with the passphrase that encrypts the backup. "
        f"Alternatively, set {PASSPHRASE_VARIABLE}.",
    ),
]


def load_passphrase(file: Path | None, *, is_new: bool = False) -> bytes | None:
    """Return the passphrase from a file or the environment, or None if there is none.

    For an existing backup, return the raw bytes: `archive.verify` tries several ways to decode
    them.
    """
    if file is not None:
        content = archive.read_passphrase_file(file)
    elif PASSPHRASE_VARIABLE in os.environ:
        content = os.fsencode(os.environ[PASSPHRASE_VARIABLE])
    else:
        return None
    try:
        passphrase = archive.checked_passphrase(content)
    except ValueError as error:
        if not is_new and content.startswith(archive.BOMS):
            return content  # a backup of format 10 may have only the mark as its passphrase
        raise Failure(f"{file or PASSPHRASE_VARIABLE}: {error}", code=Exit.USAGE) from None
    return passphrase if is_new else content


@contextmanager
def open_backup(file: Path) -> Iterator[BinaryIO]:
    """Open a backup or standard input, and convert a BackupError in the block to a Failure."""
    try:
        with open_input(file) as stream:
            yield stream
    except PassphraseError as error:
        hint = f"Its checksum matches. Pass --passphrase-file, or set {PASSPHRASE_VARIABLE}."
        raise Failure(f"{name_of(file)} {error}", hint=hint, error_code="passphrase") from None
    except BackupError as error:
        hint = "Use another copy of the file, or another backup."
        raise Failure(f"{name_of(file)} {error}", hint=hint, error_code="invalid_backup") from None


def describe(manifest: Manifest) -> str:
    """Summarize a backup in one line."""
    return (
        f"revision {manifest.revision} of cluster {manifest.cluster_name}, "
        f"taken {show_time(manifest.created_ms)} on node {manifest.node}, "
        f"{format_size(manifest.state_bytes)} of state{', encrypted' if manifest.encrypted else ''}"
    )


def name_of(file: Path) -> str:
    return "standard input" if file == STDIN else str(file)
