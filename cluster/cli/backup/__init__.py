"""`cluster backup ...`: create, verify and restore backups."""

from dataclasses import asdict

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
from cluster.cli.console.output import Output
from cluster.cli.framework.files import show_progress
from cluster.features.backup import archive


def _verify(out: Output, file: BackupFile, passphrase_file: PassphraseFile = None) -> None:
    """Check that a backup is complete and undamaged.

    It needs no cluster and writes nothing. The exit code is 1 if the backup is truncated or
    corrupt, or if its passphrase is missing or wrong.
    """
    passphrase = load_passphrase(passphrase_file)
    with open_backup(file) as stream, show_progress(out, "verifying") as progress:
        manifest = archive.verify(stream, passphrase, progress)
    out.print_result(
        f"{name_of(file)} is intact: {describe(manifest)}",
        {"file": str(file), **asdict(manifest)},
    )


COMMANDS = {
    "backup create": create,
    "backup verify": _verify,
    "backup restore": restore.restore,
    "backup resume": restore.resume,
}
