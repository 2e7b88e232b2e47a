"""The progress file, stored next to the input, from which an import resumes.

It records how many leading records are known to be written, and up to which record any may have
been sent. It also holds a digest of the written records, so the rest of the file may be corrected
or extended. After a crash, the records between the two positions are compared with the cluster
before they are sent again, so that none is written twice.
"""

import json
import os
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from cluster.core.system.private_files import open_private

FORMAT: Final = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class ImportProgress:
    """The state of one import of one file into one cluster."""

    cluster_id: str
    size_bytes: int
    modified_ns: int
    written: int = 0  # number of leading records that are known to be written
    digest: str = ""  # of the written records
    sent: int = 0  # no record at or after this one has ever been sent
    complete: bool = False

    def matches_file(self, file: ImportProgress) -> bool:
        """Return whether the file still has the same size and modification time."""
        return (self.size_bytes, self.modified_ns) == (file.size_bytes, file.modified_ns)

    def for_changed_file(self, file: ImportProgress) -> ImportProgress:
        """Return this position with the file's current size and modification time."""
        return replace(file, written=self.written, digest=self.digest, sent=self.sent)


class ProgressMismatch(Exception):
    """The progress file is invalid, or belongs to a different cluster or input."""


def progress_path(file: Path) -> Path:
    """Return the path of the progress file for `file`."""
    return file.with_name(file.name + ".import-state")


def start(file: Path, cluster_id: str) -> ImportProgress:
    """Return the initial progress of a new import."""
    status = file.stat()
    return ImportProgress(
        cluster_id=cluster_id, size_bytes=status.st_size, modified_ns=status.st_mtime_ns
    )


def resume(file: Path, cluster_id: str) -> ImportProgress:
    """Load the last import's progress, with the size and modification time that `file` had then.

    Raise ProgressMismatch if the progress file is invalid or belongs to an unfinished import into
    another cluster.
    """
    path = progress_path(file)
    try:
        fields = json.loads(path.read_text())
        if fields.pop("format", None) != FORMAT:
            raise ValueError
        saved = ImportProgress(**fields)
    except FileNotFoundError:
        return start(file, cluster_id)
    except ValueError, TypeError:
        raise ProgressMismatch(f"{path} is not the state of an import") from None
    if saved.cluster_id != cluster_id and saved.complete:
        return start(file, cluster_id)
    if saved.cluster_id != cluster_id:
        raise ProgressMismatch(f"{path} belongs to an import into cluster {saved.cluster_id}")
    return saved


def save(file: Path, progress: ImportProgress) -> None:
    """Replace the progress file atomically, syncing the new content to disk first."""
    path = progress_path(file)
    new = path.with_suffix(path.suffix + ".new")
    with open(new, "w", opener=open_private) as stream:
        stream.write(json.dumps({"format": FORMAT, **asdict(progress)}) + "\n")
        stream.flush()
        os.fsync(stream.fileno())
    new.replace(path)
