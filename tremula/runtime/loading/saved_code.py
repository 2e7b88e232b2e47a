"""A copy of the user's modules, so that all processes of one version run the same code.

Each process imports the code itself, and the files may have changed by then. So the first import
records the sources that it reads and their compiled code, and `save` writes them to an anonymous
file of the supervisor's. All processes map that file, and `saved_imports` imports from it.

The file has the offset of its `Index`, then the sources and their code, and then the index.
"""

import marshal
import mmap
import os
from collections.abc import Collection, Iterator
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from pathlib import Path
from typing import Any, Final, NamedTuple

from tremula.runtime.interpreter.modules import (
    OWN_PACKAGES,
    imported_modules,
    is_user_file,
    namespace_of,
)

NEIGHBOURS_BYTES_MAX: Final = 64 * 1024 * 1024
"""Of the modules that are saved although the first import did not need them."""
_OFFSET_BYTES: Final = 8


class SavedFile(NamedTuple):
    source: bytes
    code: bytes = b""  # marshalled, if the first import has run it


class Index(NamedTuple):
    """The contents of the copy. All paths are absolute."""

    working_folder: str
    files: dict[str, tuple[int, int, int]]  # where the source and the code begin, and the end
    folders: set[str]  # in which modules are found
    top_level: dict[str, str | list[str]]  # a module's file, or a namespace package's folders
    summary: Any  # what the first import has found


class SavedCode:
    """The copy in a descriptor, which this closes. It records files until it has been saved."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._recorded: dict[str, SavedFile] = {}
        self._content: mmap.mmap | None = None
        if any(os.pread(descriptor, _OFFSET_BYTES, 0)):
            self._map()
        else:
            self.index = Index(os.getcwd(), files={}, folders=set(), top_level={}, summary=None)

    @property
    def is_saved(self) -> bool:
        return self._content is not None

    def get(self, path: str) -> SavedFile | None:
        if self._content is None or path not in self.index.files:
            return None
        start, middle, end = self.index.files[path]
        return SavedFile(self._content[start:middle], self._content[middle:end])

    def record(self, path: str, file: SavedFile) -> None:
        """Keep a file as it was imported, because a deploy may replace it before `save`."""
        if not self.is_saved:
            self._recorded[path] = file

    def save(self, modules: Collection[str], summary: object) -> None:
        """Write the copy. The packages of `modules` count as the user's even if they are installed.

        It includes the neighbours of the imported modules, which a function may import later.
        """
        packages = {name.partition(".")[0] for name in modules} - set(OWN_PACKAGES)
        top_level, folders = _locate_modules(packages)
        folders = _with_subpackages(folders)
        alone = [path for path in top_level.values() if isinstance(path, str)]
        files = dict(_read_sources([*alone, *_sources_in(folders)], self._recorded))
        files |= self._recorded
        self._recorded = {}
        with open(self._descriptor, "wb", closefd=False) as output:
            output.seek(_OFFSET_BYTES)
            places = {}
            start = _OFFSET_BYTES
            for path, file in files.items():
                middle = start + output.write(file.source)
                end = middle + output.write(file.code)
                places[path] = start, middle, end
                start = end
            index = Index(self.index.working_folder, places, folders, top_level, summary)
            output.write(marshal.dumps(tuple(index)))
        os.pwrite(self._descriptor, start.to_bytes(_OFFSET_BYTES), 0)  # last: now it is complete
        self._map()

    def _map(self) -> None:
        self._content = mmap.mmap(self._descriptor, 0, access=mmap.ACCESS_READ, trackfd=False)
        os.close(self._descriptor)
        start = int.from_bytes(self._content[:_OFFSET_BYTES])
        self.index = Index(*marshal.loads(self._content[start:]))


def _locate_modules(packages: Collection[str]) -> tuple[dict[str, str | list[str]], set[str]]:
    """Return the user's imported top-level modules, and the folders of all of their modules."""
    top_level: dict[str, str | list[str]] = {}
    folders: set[str] = set()
    for name in imported_modules():
        namespace = namespace_of(name)
        file = namespace.get("__file__")
        is_named = name.partition(".")[0] in packages
        if is_user_file(file):
            folders.add(os.path.dirname(os.path.abspath(file)))
        elif file is not None and not is_named:
            continue
        spec = namespace.get("__spec__")
        if getattr(spec, "name", None) != name:
            continue  # an alias, or a module that a program has made
        locations = map(os.path.abspath, spec.submodule_search_locations or ())  # type: ignore[union-attr]
        own = [each for each in locations if is_named or is_user_file(each)]
        folders.update(own)
        if "." in name:
            continue
        folders.update(filter(is_user_file, map(os.path.dirname, own)))
        if isinstance(file, str) and isinstance(namespace.get("__loader__"), SourceFileLoader):
            top_level[name] = os.path.abspath(file)
        elif file is None and own and all(map(is_user_file, own)):
            top_level[name] = own
    return top_level, folders


def _with_subpackages(folders: Collection[str]) -> set[str]:
    found = set(folders)
    visited = set(map(os.path.realpath, folders))  # symlinks may form a cycle
    pending = list(folders)
    while pending:
        with suppress(OSError):  # a deploy is removing it
            for marker in Path(pending.pop()).glob("*/__init__.py"):
                folder = str(marker.parent)
                is_ours = marker.parent.name in OWN_PACKAGES and not is_user_file(folder)
                if not is_ours and os.path.realpath(folder) not in visited:
                    visited.add(os.path.realpath(folder))
                    found.add(folder)
                    pending.append(folder)
    return found


def _sources_in(folders: Collection[str]) -> Iterator[str]:
    for folder in sorted(folders):
        with suppress(OSError):
            yield from map(str, Path(folder).glob("*.py"))


def _read_sources(paths: list[str], known: Collection[str]) -> Iterator[tuple[str, SavedFile]]:
    size = 0
    for path in dict.fromkeys(paths):
        if path not in known and size < NEIGHBOURS_BYTES_MAX and os.path.isfile(path):
            with suppress(OSError):
                source = Path(path).read_bytes()
                size += len(source)
                yield path, SavedFile(source)
