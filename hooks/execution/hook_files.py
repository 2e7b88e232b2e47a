"""List the files that define a node's hooks, to watch them.

These functions block on file I/O, so call them outside the event loop.
"""

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

from hooks.templates.store import INCLUDE_SUFFIXES
from tremula.file_watch import Stamps, read_stamps

_SUFFIXES: Final = (".py", ".toml")
_FILES_MAX: Final = 2_000  # per directory; one with nearly this many is not loaded at all
_FOLDERS_MAX: Final = 100  # per template, which may be at the top of a large tree such as /etc


def stamps(files: Iterable[str], directory: str | None, templates: Iterable[str] = ()) -> Stamps:
    """Return the stamps of `files`, the hook files in `directory`, and `templates` with the
    files that they can include, by path."""
    paths = dict.fromkeys(files)
    if directory is not None:
        paths |= dict.fromkeys(_listed(directory, _SUFFIXES))
    for template in templates:
        paths[template] = None
        for folder in _folders(os.path.dirname(template)):
            paths |= dict.fromkeys(_listed(folder, INCLUDE_SUFFIXES))
    return read_stamps(sorted(paths))


def content_digests(paths: Iterable[str]) -> Mapping[str, bytes | None]:
    """Return a digest of each file's contents, or None for a file that cannot be read."""
    return {path: _digest(path) for path in paths}


def _folders(top: str) -> list[str]:
    """Return a directory and those below it that are not hidden, the nearest first."""
    found = [top]
    for folder in found:
        with suppress(OSError), os.scandir(folder) as entries:
            visible = (each for each in entries if not each.name.startswith("."))
            found.extend(sorted(each.path for each in visible if each.is_dir()))
        if len(found) >= _FOLDERS_MAX:
            break
    return found[:_FOLDERS_MAX]


def _listed(directory: str, suffixes: tuple[str, ...]) -> list[str]:
    try:
        names = sorted(os.listdir(directory))
    except OSError:
        return []
    wanted = [name for name in names if name.endswith(suffixes) and not name.startswith(".")]
    return [os.path.join(directory, name) for name in wanted[:_FILES_MAX]]


def _digest(path: str) -> bytes | None:
    try:
        return sha256(Path(path).read_bytes()).digest()
    except OSError:
        return None
