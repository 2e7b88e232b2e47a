"""`cluster backup ...`: create, verify and restore backups."""

from __future__ import annotations

from dataclasses import asdict

import typer

from cluster.cli.backup import restore
from cluster.cli.backup.create import create
from cluster.cli.backup.files import (
    BackupFile,
    PassphraseFile,
    describe,
    load_passphrase,
    name_of,
    open_backup,
)
from cluster.cli.files import show_progress
from cluster.cli.output import Output
from cluster.cli.session import AsJson, client_command, run_command
from cluster.features.backup import archive


def register(app: typer.Typer) -> None:
    group = typer.Typer(no_args_is_help=True, help="Create, verify and restore backups.")
    client_command(group, "create")(create)
    group.command("verify")(_verify)
    group.command("restore")(restore.restore)
    client_command(group, "resume")(restore.resume)
    app.add_typer(group, name="backup")


def _verify(
    file: BackupFile, passphrase_file: PassphraseFile = None, as_json: AsJson = False
) -> None:
    """Check that a backup is complete and undamaged.

    It needs no cluster and writes nothing. The exit code is 1 if the backup is truncated or
    corrupt, or if its passphrase is missing or wrong.
    """
    out = Output(as_json=as_json)

    def run() -> None:
        passphrase = load_passphrase(passphrase_file)
        with open_backup(file) as stream, show_progress(out, "verifying") as progress:
            manifest = archive.verify(stream, passphrase, progress)
        out.print_result(
            f"{name_of(file)} is intact: {describe(manifest)}",
            {"file": str(file), **asdict(manifest)},
        )

    run_command(out, run)
