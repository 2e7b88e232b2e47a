"""The findings of `cluster doctor` for secret files that other users can access."""

import os
import shlex
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

from cluster.core.system.findings import Finding


def permission_findings(paths: Iterable[Path | None]) -> Iterator[Finding]:
    """Warn about each file or directory that other users can access.

    A file of another owner may be readable by its group, as in `root:tremula 0640`.
    """
    for path in dict.fromkeys(filter(None, paths)):
        try:
            status = path.stat()
        except OSError:
            continue  # the code that reads the file reports that
        is_directory, is_ours = stat.S_ISDIR(status.st_mode), status.st_uid == os.geteuid()
        is_open = status.st_mode & (0o077 if is_ours else 0o007)
        if is_open and (is_directory or stat.S_ISREG(status.st_mode)):
            recursive, name = "-R " if is_directory else "", shlex.quote(str(path.absolute()))
            remedy = f"chmod {recursive}go= {name}"
            if not is_ours and os.geteuid() != 0:  # otherwise we would lose access
                remedy = f"chown {recursive}{os.geteuid()} {name} && {remedy}"
            detail = f"other users can access {path} (mode {stat.S_IMODE(status.st_mode):04o})"
            yield Finding("permissions", "warning", detail, remedy)
