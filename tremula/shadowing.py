"""Let user modules share their names with our top-level packages.

A user's `hooks.py` or `cluster/` may be next to a program or next to a node's configuration file.
Python imports only one module per name. Whichever comes first keeps the name, and its `__path__` is
extended so that the submodules of both are found. The user's module runs only when one of its
attributes is needed, because it may be a script.

This module must work before any of our other packages is imported, so it imports none of them.

`find` covers a user's program, where the user's module may come first. `share_with_folders` covers
a node, where ours does.
"""

import gc
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Final

_ROOT: Final = Path(__file__).parents[1]
_PACKAGES: Final = [
    name for name in ("cluster", "hooks", "pubsub", "simulation") if (_ROOT / name).is_dir()
]  # `tremula-client` has none of them
_user_modules: Final[dict[str, ModuleType]] = {}  # by package name; they may not have run yet


@contextmanager
def pause_garbage_collection() -> Iterator[None]:
    """Speed up imports. Their objects live until exit, so collections would only cost time."""
    modules_before = len(sys.modules)
    was_collecting = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_collecting:
            # Move them to the oldest generation unscanned, unless the program has frozen its own.
            # Counting the frozen objects visits each of them, so it is done only after an import.
            if len(sys.modules) > modules_before and not gc.get_freeze_count():
                gc.freeze()
                gc.unfreeze()
            gc.enable()


def find(location: str) -> object:
    """Import our "module:name" or "module:". If a user's file prevents that, name the file."""
    user_files = [file for file in map(_share_with_program, _PACKAGES) if file]
    module_name, _, attribute = location.partition(":")
    try:
        with pause_garbage_collection():
            module = import_module(module_name)
            return getattr(module, attribute) if attribute else module
    except (ImportError, AttributeError) as error:
        if files := _files_shadowing_stdlib():
            victim = "a standard library module that Tremula needs"
        elif files := user_files:
            victim = "a Tremula package and one of its modules"
        else:
            raise
        verb = "shadows" if len(files) == 1 else "shadow"
        raise ImportError(
            f"{' and '.join(files)} {verb} {victim}: rename yours ({error})"
        ) from error


def has_full_distribution() -> bool:
    """Return whether the code of nodes is installed, and not only `tremula-client`."""
    return (_ROOT / "cluster/core/node").is_dir()


def require_full_distribution(what: str) -> None:
    """Raise ImportError if only `tremula-client` is installed."""
    if not has_full_distribution():
        raise ImportError(f"{what} needs a node: install tremula instead of tremula-client")


def share_with_folders(folders: Sequence[str]) -> None:
    """Make the modules in these folders importable although our packages have their names."""
    for package in _PACKAGES:
        spec = PathFinder.find_spec(package, list(folders))
        if spec is not None and not _is_ours(spec):
            import_module(package)  # ours keeps the name, so the namespaces stay separate
            _share(spec)


def import_user_module(name: str) -> ModuleType:
    """Import a module that a user named. If we have a package of that name, prefer theirs."""
    if name not in _user_modules:
        return import_module(name)
    module = _user_modules[name]
    alias = f"tremula_user_modules.{name}"  # marks it as run, and gets its file watched for reloads
    if alias not in sys.modules:
        sys.modules[alias] = module
        try:
            module.__dict__.pop("__getattr__", None)
            assert module.__loader__ is not None, "it was found as a file"
            module.__loader__.exec_module(module)  # type: ignore[attr-defined]
        except BaseException:
            del sys.modules[alias]
            raise
    return module


def find_user_spec(name: str) -> ModuleSpec | None:
    """Return the spec for `import_user_module(name)`. Raises what `find_spec` raises."""
    return _user_modules[name].__spec__ if name in _user_modules else find_spec(name)


def _share_with_program(package: str) -> str | None:
    """Make our package importable, and return the user's file that has its name, if any."""
    if package not in sys.modules:
        spec = find_spec(package)
        if spec is None or _is_ours(spec):
            return None
        _share(spec)
    module = sys.modules[package]
    _extend_path(module, ())
    file = module.__file__
    return None if file is None or Path(file).parent == _ROOT / package else file


def _share(spec: ModuleSpec) -> None:
    """Register a user's module without running it. It takes the name unless ours has it."""
    user_module = module_from_spec(spec)
    holder = sys.modules.setdefault(spec.name, user_module)
    _extend_path(holder, spec.submodule_search_locations or ())
    if spec.has_location:
        _user_modules[spec.name] = user_module
        holder.__dict__["__getattr__"] = partial(_get_user_attribute, spec.name)


def _extend_path(module: ModuleType, user_folders: Sequence[str]) -> None:
    path = [str(_ROOT / module.__name__), *getattr(module, "__path__", ()), *user_folders]
    module.__path__ = list(dict.fromkeys(path))


def _get_user_attribute(package: str, name: str) -> object:
    ours = _ROOT / package / name
    is_special = name.startswith("__") and name != "__all__"
    if is_special or ours.is_dir() or ours.with_suffix(".py").is_file():
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return getattr(import_user_module(package), name)


def _is_ours(spec: ModuleSpec) -> bool:
    return str(_ROOT / spec.name) in (spec.submodule_search_locations or ())


def _files_shadowing_stdlib() -> list[str]:
    """Return the files next to the program that replaced a standard module, such as `queue.py`."""
    folder = Path(sys.path[0]).absolute()
    files = [
        getattr(module, "__file__", None)
        for name, module in list(sys.modules.items())
        if name in sys.stdlib_module_names
    ]
    return [file for file in files if file and folder in (Path(file).parent, Path(file).parents[1])]
