"""The files with which a node remembers that its state is damaged, and how often it was repaired.

damaged           exists until the repair, and says what was found
repairs.json      the most recent repairs
state.db.damaged  the state before the last repair, if there was space for it
"""

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from cluster.core.storage.datadir import DAMAGED, INDEX, STATE, DataDir, replace_database
from cluster.core.system.private_files import open_private, sync_directory

HISTORY, KEPT = "repairs.json", f"{STATE}.damaged"
RECENT_MS: Final = 24 * 3_600_000
RECENT_REPAIRS_MAX: Final = 3
"""More repairs than this mean a failing disk or a bug, which another repair would only hide."""


class Repaired(NamedTuple):
    """One repair."""

    wall_ms: int
    damage: str
    source: str  # the node that sent the snapshot


def mark_damaged(directory: Path, damage: str) -> None:
    """Keep the node from using its state until it is repaired. Raises OSError."""
    _write(directory / DAMAGED, f"{damage}\n")


def find_damage(directory: Path) -> str | None:
    """Return what is wrong with the state, if it is marked as damaged."""
    try:
        text = (directory / DAMAGED).read_text(errors="replace")
    except FileNotFoundError:
        return None
    return text.strip()[:500] or "an operator has marked it"


def recent(directory: Path, now_ms: int) -> list[Repaired]:
    """Return the repairs of the last day, oldest first. An unreadable history counts as empty."""
    try:
        repairs = [Repaired(*row) for row in json.loads((directory / HISTORY).read_text())]
        return [each for each in repairs if abs(now_ms - each.wall_ms) < RECENT_MS]
    except OSError, ValueError, TypeError:
        return []


def keep_damaged_state(directory: Path) -> None:
    """Give the state a second name, so that it outlives its replacement."""
    for suffix in ("", "-wal"):
        with suppress(OSError):  # there is no such file, or the file system has no hard links
            os.link(directory / f"{STATE}{suffix}", directory / f"{KEPT}{suffix}")


def remove_kept_state(directory: Path) -> None:
    for suffix in ("", "-wal", "-shm"):
        (directory / f"{KEPT}{suffix}").unlink(missing_ok=True)


def replace_state(directory: DataDir) -> None:
    """Make the incoming file the state, and delete the event index of the damaged one."""
    for suffix in ("", "-wal", "-shm"):
        (directory.path / f"{INDEX}{suffix}").unlink(missing_ok=True)
    replace_database(directory.incoming_path, directory.state_path)


def mark_repaired(directory: Path, repaired: Repaired) -> None:
    """Record a repair, and let the node use its state again. Raises OSError."""
    _write(directory / HISTORY, json.dumps([*recent(directory, repaired.wall_ms), repaired]))
    (directory / DAMAGED).unlink(missing_ok=True)
    sync_directory(directory)


def _write(path: Path, text: str) -> None:
    with open(path, "w", opener=open_private) as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    sync_directory(path.parent)
