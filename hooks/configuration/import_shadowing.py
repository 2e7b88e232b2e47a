"""Files of users that are called like our packages, where ours run: in the handler host.

Ours are imported first, so that Python would not look for a `hooks/orders.py` or a `cluster.py`
beside the node's file. Here the two become one: modules are found in both folders, and what ours
does not have is looked for in theirs. In programs of users `tremula/finding.py` does the same.
"""

import importlib
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Final

_PACKAGES: Final = ("cluster", "hooks", "pubsub", "simulation")
_theirs: Final[dict[str, ModuleSpec]] = {}


def join_namesakes(folders: Sequence[str]) -> None:
    """Let what lies in these folders be found beside our packages of the same names."""
    for name in _PACKAGES:
        spec = PathFinder.find_spec(name, list(folders))
        if spec is None:
            continue
        ours = importlib.import_module(name)
        if spec.origin == ours.__file__:
            continue  # the folder is a checkout of ours
        ours.__path__ = [*ours.__path__, *(spec.submodule_search_locations or ())]
        if spec.has_location:
            _theirs[name] = spec
            ours.__dict__["__getattr__"] = _Lender(ours)


def import_named(name: str) -> ModuleType:
    """The module that a user means by a name: theirs where both have it."""
    return _load(name) if name in _theirs else importlib.import_module(name)


def spec_of(name: str) -> ModuleSpec | None:
    """Of the same module, without running it. Raises what `importlib.util.find_spec` does."""
    return _theirs.get(name) or importlib.util.find_spec(name)


class _Lender:
    """Answers for a package of ours when it is asked for a name that it does not have."""

    def __init__(self, ours: ModuleType) -> None:
        assert ours.__file__ is not None, "our packages are files"
        self._name = ours.__name__
        self._folder = Path(ours.__file__).parent

    def __call__(self, name: str) -> object:
        module = self._folder / name
        if name.startswith("__") or module.is_dir() or module.with_suffix(".py").is_file():
            raise AttributeError(f"module {self._name!r} has no attribute {name!r}")
        return getattr(_load(self._name), name)


def _load(name: str) -> ModuleType:
    alias = f"tremula_namesakes.{name}"  # a name of its own, by which its file is watched too
    if alias in sys.modules:
        return sys.modules[alias]
    spec = _theirs[name]
    module = sys.modules[alias] = module_from_spec(spec)
    try:
        assert spec.loader is not None, "it was found as a file"
        spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[alias]
        raise
    return module
