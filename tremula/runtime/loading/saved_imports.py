"""Import the user's modules from `SavedCode`, or record them there during the first import.

A finder for each of the user's folders prefers the saved files. What the copy lacks still comes
from the disk, such as an extension or a module that a job generates. So does a module that the
code passes to `importlib.reload`. A second finder knows the top-level modules by name, because the
folders on `sys.path` change when a symlink moves.
"""

import linecache
import marshal
import os
import pkgutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property, partial
from importlib import machinery
from importlib.machinery import FileFinder, ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from tremula.runtime.interpreter.modules import is_user_file
from tremula.runtime.loading.saved_code import SavedCode, SavedFile

_saved: SavedCode | None = None  # of this process


def import_from(saved: SavedCode) -> None:
    """Use this copy for all further imports."""
    global _saved
    _saved = saved
    with suppress(OSError):  # a deploy has removed it
        os.chdir(saved.index.working_folder)
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _TopLevelFinder(saved))
    sys.path_hooks.insert(-1, partial(_FolderFinder, saved))  # the last is Python's, for folders
    for entry in list(sys.path_importer_cache):
        if _is_user_folder(saved, entry):
            del sys.path_importer_cache[entry]


def working_folder() -> str:
    """Return the folder in which the first import began, even if it no longer exists."""
    return os.getcwd() if _saved is None else _saved.index.working_folder


def source_exists(path: Path) -> bool:
    return (_saved is not None and str(path) in _saved.index.files) or path.exists()


def loader_of(name: str, path: str) -> SourceFileLoader:
    """Return the loader for a file that is imported by its absolute path."""
    return SourceFileLoader(name, path) if _saved is None else _Loader(_saved, name, path)


def _is_user_folder(saved: SavedCode, entry: str) -> bool:
    folder = os.path.normpath(os.path.join(saved.index.working_folder, entry))
    return folder in saved.index.folders or (is_user_file(folder) and os.path.isdir(folder))


def _file_spec(name: str, path: str) -> ModuleSpec | None:
    return spec_from_file_location(name, path, loader=loader_of(name, path))


def _namespace_spec(name: str, folders: Sequence[str]) -> ModuleSpec:
    spec = ModuleSpec(name, None, is_package=True)
    spec.submodule_search_locations = list(folders)
    return spec


class _TopLevelFinder:
    def __init__(self, saved: SavedCode) -> None:
        self._saved = saved

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if target is not None:  # a reload
            return None
        place = self._saved.index.top_level.get(name)
        if isinstance(place, str):
            return _file_spec(name, place)
        if place is None:
            return None
        on_path = PathFinder.find_spec(name)  # libraries may have portions of the namespace too
        others = on_path.submodule_search_locations if on_path else None
        return _namespace_spec(name, [*dict.fromkeys([*place, *(others or ())])])


class _FolderFinder:
    """Finds the modules in one folder. As a path hook, it raises ImportError for other folders."""

    def __init__(self, saved: SavedCode, entry: str) -> None:
        if not _is_user_folder(saved, entry):
            raise ImportError("not a folder of the user's code", path=entry)
        self.path = os.path.abspath(entry)
        self._saved = saved
        loaders: list[Any] = [
            (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
            (loader_of, machinery.SOURCE_SUFFIXES),
            (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
        ]
        self._on_disk = FileFinder(self.path, *loaders)

    def find_spec(self, name: str, target: ModuleType | None = None) -> ModuleSpec | None:
        on_disk = self._on_disk.find_spec(name, target)
        if target is not None and on_disk is not None and isinstance(on_disk.loader, _Loader):
            path = on_disk.loader.path  # a reload asks for the file as it is now
            linecache.cache.pop(path, None)
            on_disk.loader = SourceFileLoader(name, path)
            return on_disk
        if on_disk is not None and isinstance(on_disk.loader, machinery.ExtensionFileLoader):
            return on_disk  # it may be the compiled form of a saved source
        stem = os.path.join(self.path, name.rpartition(".")[2])
        for path in (os.path.join(stem, "__init__.py"), f"{stem}.py"):
            if path in self._saved.index.files:
                return _file_spec(name, path)
        return _namespace_spec(name, [stem]) if stem in self._saved.index.folders else on_disk

    def invalidate_caches(self) -> None:
        self._on_disk.invalidate_caches()

    def iter_modules(self, prefix: str = "") -> Iterator[tuple[str, bool]]:
        """List the modules for `pkgutil`, with which programs find their plugins."""
        is_package = dict(pkgutil.iter_importer_modules(self._on_disk))  # type: ignore[attr-defined]
        if self.path in self._saved.index.folders:
            is_package = {name: is_package[name] for name in is_package if self._is_binary(name)}
            for path in self._saved.index.files:
                folder, _, file = path.rpartition(os.sep)
                if file != "__init__.py" and folder == self.path:
                    is_package.setdefault(file.removesuffix(".py"), False)
                elif file == "__init__.py" and os.path.dirname(folder) == self.path:
                    is_package[os.path.basename(folder)] = True
        for name in sorted(is_package):
            if "." not in name:
                yield prefix + name, is_package[name]

    def _is_binary(self, name: str) -> bool:
        spec = self._on_disk.find_spec(name)
        return spec is not None and not isinstance(spec.loader, SourceFileLoader)


class _Loader(SourceFileLoader):
    def __init__(self, saved: SavedCode, name: str, path: str) -> None:
        super().__init__(name, path)
        self._saved = saved

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as a plain loader, for libraries that send a module's globals to a process."""
        return SourceFileLoader, (self.name, self.path)

    def get_data(self, path: str) -> bytes:
        file = self._saved.get(path)
        return super().get_data(path) if file is None else file.source

    def get_code(self, fullname: str) -> CodeType | None:
        file = self._saved.get(self.path)
        if file is None:
            return self._read_code(fullname)
        self._keep_lines()
        if file.code:
            code: CodeType = marshal.loads(file.code)
            return code
        with suppress(OSError):
            if super().get_data(self.path) == file.source:  # so the bytecode cache applies
                return super().get_code(fullname)
        return self.source_to_code(file.source, self.path)

    def _read_code(self, fullname: str) -> CodeType | None:
        if self._saved.is_saved:
            return super().get_code(fullname)
        source = self.get_data(self.path)
        self._saved.record(self.path, SavedFile(source))  # even if it does not compile
        is_script = fullname == "__main__"  # Python caches no bytecode for those
        code = self.source_to_code(source, self.path) if is_script else super().get_code(fullname)
        self._saved.record(self.path, SavedFile(source, marshal.dumps(code)))
        self._keep_lines()
        return code

    def _keep_lines(self) -> None:
        """Keep tracebacks from showing the file on disk. An entry without a time stays valid."""
        lines: Any = _Lines(self)
        linecache.cache[self.path] = 0, None, lines, self.path


class _Lines(Sequence[str]):
    """The lines of a saved file, which take no memory until a traceback needs them."""

    def __init__(self, loader: _Loader) -> None:
        self._loader = loader

    @cached_property
    def _lines(self) -> list[str]:
        with suppress(OSError, SyntaxError, UnicodeError):  # the first import still reads the disk
            text = decode_source(self._loader.get_data(self._loader.path))
            return [f"{line}\n" for line in text.removesuffix("\n").split("\n")]
        return []

    def __len__(self) -> int:
        return len(self._lines)

    def __getitem__(self, index: Any) -> Any:
        return self._lines[index]
