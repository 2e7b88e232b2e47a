"""The file through which other commands find a running `cluster dev`.

There is one file per user, for the most recently started cluster. It contains the ID of the process
that wrote it, and is ignored once that process has exited.
"""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from cluster.core.system.private_files import make_private_directory, write_private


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
        """The operator token, which all nodes of the cluster share."""
        from cluster.core.access.operator_token import read_token

        return next(filter(None, map(read_token, Path(self.data).glob("*/"))), None)


def dev_file_path(environment: Mapping[str, str]) -> Path:
    """Return `$XDG_STATE_HOME/tremula/dev.json`."""
    base = environment.get("XDG_STATE_HOME")
    if not base:
        try:
            base = str(Path.home() / ".local" / "state")
        except RuntimeError:  # the user has no home directory, as in some containers
            base = os.devnull  # no file can exist or be created below it
    return Path(base) / "tremula" / "dev.json"


def write_dev_file(path: Path, cluster: DevCluster) -> None:
    """Replace the file atomically. Raises OSError."""
    make_private_directory(path.parent)
    new = path.with_suffix(f".{cluster.pid}")
    write_private(new, json.dumps(cluster._asdict(), indent=2) + "\n")
    new.replace(path)


def read_dev_file(path: Path) -> DevCluster | None:
    """Return the running cluster, or None."""
    try:
        cluster = DevCluster(**json.loads(path.read_text()))
        os.kill(cluster.pid, 0)
    except OSError, ValueError, TypeError:  # also if another user's process has reused the ID
        return None
    return cluster


def remove_dev_file(path: Path, pid: int) -> None:
    """Delete the file, unless another cluster has replaced it."""
    cluster = read_dev_file(path)
    if cluster is not None and cluster.pid == pid:
        path.unlink(missing_ok=True)
