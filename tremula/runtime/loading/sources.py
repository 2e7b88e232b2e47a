"""Import the user's modules, files and entry points, and collect their hooks.

This runs in a node's child processes for user code (the handler host), never in the node itself. A
source that fails becomes a `SourceProblem`, and the others still load.
"""

import importlib.util
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from tremula.events.topics import closest
from tremula.runtime.api.decorators import CALLBACKS
from tremula.runtime.interpreter.modules import imported_modules, namespace_of
from tremula.runtime.loading.declarations import is_marked, marked, unreachable, unstacked
from tremula.runtime.loading.import_failures import IMPORT_FAILURES
from tremula.runtime.loading.registry import Function, Registry
from tremula.runtime.loading.saved_imports import loader_of
from tremula.shadowing import find_user_spec, import_user_module
from tremula.values.encoding import keep_tail

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

ENTRY_POINTS_GROUP: Final = "tremula.hooks"
ENTRY_POINT: Final = "entry point "  # precedes the name of an entry point in a `SourceProblem`
# keeps these files from shadowing installed modules
_FILES_PACKAGE: Final = "tremula_hooks_directory"
_TEXT_BYTES_MAX: Final = 1024  # a stored problem also has the name and the path
_FRAMES_SHOWN: Final = 2
_FILES_MAX: Final = 1_000  # watched for changes
_INSTALL_PREFIXES: Final = (sys.prefix, sys.base_prefix)
_OWN_FOLDERS: Final = tuple(
    f"{Path(__file__).parents[3] / name}/" for name in ("cluster", "hooks", "tremula")
)


class CodeSources(NamedTuple):
    """The sources of Python handlers that a handler host imports."""

    modules: tuple[str, ...] = ()  # module names
    files: tuple[str, ...] = ()  # absolute paths of the *.py files in the hooks directory
    entry_points: bool | tuple[str, ...] = False  # all installed ones, or those with these names


class SourceProblem(NamedTuple):
    """Why a source, or one of its functions, was not loaded. The rest still is."""

    name: str
    text: str
    suggestion: str | None = None
    is_tolerated: bool = False  # a decorator without effect, with which a node still starts


class FoundCode(NamedTuple):
    """The result of `load_code`."""

    registry: Registry
    problems: list[SourceProblem]
    files: list[str]  # to watch for changes, including those that failed to load


def load_code(
    sources: CodeSources,
    on_load: Callable[[str], None] = lambda name: None,
) -> FoundCode:
    """Import the sources in order and collect their @hook functions.

    `on_load` receives each name before its import, so that the caller can identify an import that
    hangs.
    """
    found = FoundCode(Registry(), [], [])
    known = set(sys.modules)
    points = _entry_points(found, sources.entry_points)
    for name in sources.modules:
        on_load(name)
        _load_source(found, name, partial(import_user_module, name))
    for path in sources.files:
        on_load(path)
        _load_source(found, path, partial(_import_file, Path(path)))
    for point in points:
        on_load(ENTRY_POINT + point.name)
        _load_source(found, ENTRY_POINT + point.name, point.load)
    named = [*sources.modules, *(point.module for point in points)]
    files = [file for name in named if (file := _file_of(name)) is not None]
    files += [*sources.files, *_files_of(set(imported_modules()) - known)]
    found.files.extend(list(dict.fromkeys(files))[:_FILES_MAX])
    return found


def _import_file(path: Path) -> ModuleType:
    """Import a file of the directory into a private package, so that its name cannot clash."""
    folder = str(path.parent)
    if folder not in sys.path:
        sys.path.append(folder)  # for helper modules that start with "_"
    if _FILES_PACKAGE not in sys.modules:
        sys.modules[_FILES_PACKAGE] = ModuleType(_FILES_PACKAGE)
    name = f"{_FILES_PACKAGE}.{path.stem}"
    spec = importlib.util.spec_from_file_location(name, path, loader=loader_of(name, str(path)))
    if spec is None or spec.loader is None:
        raise ImportError(f"{path} is not a Python file")
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    try:
        spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    return module


def _entry_points(found: FoundCode, wanted: bool | tuple[str, ...]) -> list[EntryPoint]:
    if wanted is False:
        return []
    from importlib.metadata import entry_points  # slow to import

    installed = {point.name: point for point in entry_points(group=ENTRY_POINTS_GROUP)}
    if wanted is True:
        return [installed[name] for name in sorted(installed)]
    for name in wanted:
        if name not in installed:
            text = f'nothing that is installed has it in the group "{ENTRY_POINTS_GROUP}"'
            found.problems.append(
                SourceProblem(
                    name=ENTRY_POINT + name, text=text, suggestion=closest(name, installed)
                )
            )
    return [installed[name] for name in wanted if name in installed]


def _load_source(found: FoundCode, name: str, load: Callable[[], object]) -> None:
    """Import one source. Any exception, even `SystemExit`, becomes a `SourceProblem`."""
    try:
        loaded = load()
    except BaseException as error:
        IMPORT_FAILURES[name] = error
        found.problems.append(SourceProblem(name=name, text=_reason(error)))
        # Drop the start-up and shut-down callbacks that the failed import has registered.
        imported = sys.modules.keys() - {name}
        CALLBACKS[:] = [each for each in CALLBACKS if _module_of(each[1]) in imported]
        return
    if isinstance(loaded, ModuleType):
        of = Path(name).name if loaded.__name__.startswith(_FILES_PACKAGE) else loaded.__name__
        functions = [(f"{of}:{each}", value) for each, value in marked(loaded)]
        text = "has no function with @hook"
    else:
        functions = (
            [(name, each) for each in unstacked(cast(Function, loaded))]
            if is_marked(loaded)
            else []
        )
        text = "is neither a module nor a function with @hook"
    with_callbacks = {_module_of(callback) for _, callback in CALLBACKS}
    if not functions and getattr(loaded, "__name__", name) not in with_callbacks:
        found.problems.append(SourceProblem(name=name, text=text))
    # Stacked decorators give several functions for one variable. The first is the top one.
    topmost = dict(reversed(functions))
    for where, function in functions:
        try:
            found.registry.add(function, where)
        except ValueError as error:
            is_below = function is not topmost[where]
            found.problems.append(SourceProblem(name=name, text=str(error), is_tolerated=is_below))
    if isinstance(loaded, ModuleType):
        for handler_id, text in unreachable(loaded).items():
            found.registry.note_namesake(handler_id)
            found.problems.append(SourceProblem(name=name, text=text, is_tolerated=True))


def _module_of(callback: object) -> str:
    return getattr(callback, "__module__", None) or "builtins"


def _reason(error: BaseException) -> str:
    """Describe an exception and its location in the user's code."""
    if isinstance(error, SyntaxError):
        return keep_tail(f"{type(error).__name__}: {error}", _TEXT_BYTES_MAX)  # on one line
    stack = traceback.extract_tb(error.__traceback__)
    frames = [
        f
        for f in stack
        if "importlib" not in f.filename and not f.filename.startswith(_OWN_FOLDERS)
    ]
    where = " < ".join(
        f"{f.filename}:{f.lineno} {f.name}" for f in frames[: -_FRAMES_SHOWN - 1 : -1]
    )
    text = "".join(traceback.format_exception_only(error)).strip()
    return keep_tail(f"{text} [{where}]" if where else text, _TEXT_BYTES_MAX)


def _file_of(name: str) -> str | None:
    """Return the file of a module without importing it, if possible."""
    try:
        spec = find_user_spec(name)
    except ImportError, ValueError, AttributeError:
        return None
    return spec.origin if spec is not None and spec.has_location else None


def _files_of(names: Iterable[str]) -> Iterator[str]:
    """Yield the files of imported modules that are not part of the installation."""
    for name in sorted(names):
        path = namespace_of(name).get("__file__")
        if (
            isinstance(path, str)
            and not path.startswith(_INSTALL_PREFIXES + _OWN_FOLDERS)
            and "site-packages" not in path
        ):
            yield path
