"""How far an import has come: a small file beside the input, from which it resumes.

It says how many records from the start are surely written (with a digest of them: the file may be
mended or grow behind them), and how far beyond them any may have been sent. After a crash of the
importer the records between the two are compared with the cluster before they are written again,
so that none is written twice.
"""

import json
import os
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from cluster.private_files import open_private

FORMAT: Final = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """The state of one import of one file into one cluster."""

    cluster_id: str
    size_bytes: int
    modified_ns: int
    written: int = 0  # records from the start of the file that are in the cluster
    digest: str = ""  # of these records
    sent: int = 0  # no record at or after this one has ever been sent
    complete: bool = False

    def is_of(self, file: "Progress") -> bool:
        """Whether the file has not changed since."""
        return (self.size_bytes, self.modified_ns) == (file.size_bytes, file.modified_ns)

    def goes_on(self, file: "Progress") -> "Progress":
        """The same place in the file as it is now."""
        return replace(file, written=self.written, digest=self.digest, sent=self.sent)


class ProgressMismatch(Exception):
    """There is a state file, and it belongs to something else."""


def progress_path(file: Path) -> Path:
    """Where the progress of importing `file` is kept."""
    return file.with_name(file.name + ".import-state")


def start(file: Path, cluster_id: str) -> Progress:
    """The progress of an import that begins now."""
    facts = file.stat()
    return Progress(cluster_id=cluster_id, size_bytes=facts.st_size, modified_ns=facts.st_mtime_ns)


def resume(file: Path, cluster_id: str) -> Progress:
    """The progress of the last import of `file`, of the size and time that the file had then.
    Raises ProgressMismatch when it is not about this cluster."""
    path = progress_path(file)
    try:
        fields = json.loads(path.read_text())
        if fields.pop("format", None) != FORMAT:
            raise ValueError
        kept = Progress(**fields)
    except FileNotFoundError:
        return start(file, cluster_id)
    except (ValueError, TypeError):
        raise ProgressMismatch(f"{path} is not the state of an import") from None
    if kept.cluster_id != cluster_id and kept.complete:
        return start(file, cluster_id)
    if kept.cluster_id != cluster_id:
        raise ProgressMismatch(f"{path} belongs to an import into cluster {kept.cluster_id}")
    return kept


def save(file: Path, progress: Progress) -> None:
    """Replace the state file as a whole, on disk before it counts."""
    path = progress_path(file)
    new = path.with_suffix(path.suffix + ".new")
    with open(new, "w", opener=open_private) as stream:
        stream.write(json.dumps({"format": FORMAT, **asdict(progress)}) + "\n")
        stream.flush()
        os.fsync(stream.fileno())
    new.replace(path)
