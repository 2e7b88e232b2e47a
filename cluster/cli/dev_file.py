"""The note that a running `cluster dev` leaves, so that other commands find its nodes.

One file per user: the cluster that was started last. It names the process that wrote it, and a note
whose process is gone counts for nothing.
"""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from cluster.private_files import make_private_directory, write_private


class DevCluster(NamedTuple):
    """A running `cluster dev`."""

    pid: int
    data: str
    endpoints: list[str]
    http: list[str]
    ca: str | None = None
    certificate: str | None = None
    key: str | None = None

    @property
    def token(self) -> str | None:
        """Who started it may do everything: all its nodes have the same."""
        from cluster.access.operator_token import token_of

        return next(filter(None, map(token_of, Path(self.data).glob("*/"))), None)


def note_path(environment: Mapping[str, str]) -> Path:
    """`$XDG_STATE_HOME/tremula/dev.json`, where state that survives no machine belongs."""
    base = environment.get("XDG_STATE_HOME")
    if not base:
        try:
            base = str(Path.home() / ".local" / "state")
        except RuntimeError:  # a user without a home, as containers have them
            base = os.devnull  # no file is found below it, and none can be made there
    return Path(base) / "tremula" / "dev.json"


def write_note(path: Path, cluster: DevCluster) -> None:
    """Replace the note as a whole; raises OSError."""
    make_private_directory(path.parent)
    new = path.with_suffix(f".{cluster.pid}")
    write_private(new, json.dumps(cluster._asdict(), indent=2) + "\n")
    new.replace(path)


def read_note(path: Path) -> DevCluster | None:
    """The cluster that runs now, or None."""
    try:
        cluster = DevCluster(**json.loads(path.read_text()))
        os.kill(cluster.pid, 0)
    except PermissionError:
        return None  # the number belongs to somebody else's process now
    except (OSError, ValueError, TypeError):
        return None
    return cluster


def remove_note(path: Path, pid: int) -> None:
    """Take the note away, unless another cluster has replaced it."""
    cluster = read_note(path)
    if cluster is not None and cluster.pid == pid:
        path.unlink(missing_ok=True)
