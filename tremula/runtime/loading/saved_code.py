"""A copy of the user's modules, for processes that start after a failed reload.

A worker keeps running its old code if the new code does not load. A forked process inherits the old
code, but one that imports the modules itself would find the broken files. So `save_code` puts the
sources into an anonymous file, as {module name: [path, source]}. New processes inherit its
descriptor, and `use_saved_code` installs an import finder for it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType
from typing import Final

import msgpack

from tremula.runtime.interpreter.modules import imported_modules, is_user_file, namespace_of
from tremula.runtime.processes.resources import memory_file

SAVED_CODE_VARIABLE: Final = "_TREMULA_WORKER_CODE"  # has the descriptor of the copy


def save_code(modules: Collection[str]) -> None:
    """Copy the user's imported modules for the programs that this process executes.

    The packages of `modules` count as the user's even if they are installed.
    """
    packages = {name.partition(".")[0] for name in modules} - {"tremula"}
    saved = {}
    for name in imported_modules():
        loader = namespace_of(name).get("__loader__")
        if type(loader) is not SourceFileLoader:
            continue
        if is_user_file(loader.path) or name.partition(".")[0] in packages:
            with suppress(OSError):  # a deploy has removed it already
                saved[loader.name] = os.fsencode(loader.path), Path(loader.path).read_bytes()
    with memory_file("tremula-code") as file:
        file.write(msgpack.packb(saved))
        descriptor = os.dup(file.fileno())
    os.set_inheritable(descriptor, True)
    os.environ[SAVED_CODE_VARIABLE] = str(descriptor)


def discard_saved_code() -> None:
    if SAVED_CODE_VARIABLE in os.environ:
        os.close(int(os.environ.pop(SAVED_CODE_VARIABLE)))


def use_saved_code() -> None:
    """Import from the copy from now on, if this process has inherited one."""
    if SAVED_CODE_VARIABLE in os.environ:
        descriptor = int(os.environ[SAVED_CODE_VARIABLE])
        saved = msgpack.unpackb(os.pread(descriptor, os.fstat(descriptor).st_size, 0))
        sys.meta_path.insert(0, _Finder(saved))
        discard_saved_code()


def saved_spec(name: str) -> ModuleSpec | None:
    """Find the copy of a module that is imported by its path."""
    finders = (each for each in sys.meta_path if isinstance(each, _Finder))
    return next((each.find_spec(name, None) for each in finders), None)


class _Finder:
    def __init__(self, saved: Mapping[str, Sequence[bytes]]) -> None:
        self._saved = saved

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in self._saved:
            return None
        file, source = self._saved[name]
        loader = _Loader(name, os.fsdecode(file), source)
        return spec_from_file_location(name, loader.path, loader=loader)


class _Loader(SourceFileLoader):
    def __init__(self, name: str, path: str, source: bytes) -> None:
        super().__init__(name, path)
        self._source = source

    def get_code(self, fullname: str) -> CodeType:
        """Bypass the bytecode cache, which belongs to the file on disk."""
        return self.source_to_code(self._source, self.path)
