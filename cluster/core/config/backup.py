"""The keys of the `[backup]` section."""

from dataclasses import dataclass
from pathlib import Path

from cluster.core.config.values import file_path
from hooks.configuration.parsers import integer
from hooks.configuration.tables import required, setting

DAY_MS = 86_400_000


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupSection:
    """The `[backup]` section."""

    directory: Path = required(
        file_path, "Where the node stores its backups, preferably on another disk."
    )
    interval_ms: int = setting(integer(1_000, 366 * DAY_MS), DAY_MS, "The time between backups.")
    keep: int = setting(integer(1, 10_000), 7, "How many backups of this node are kept.")
    passphrase_file: Path | None = setting(
        file_path, None, "Encrypt each backup with the passphrase in this file."
    )
