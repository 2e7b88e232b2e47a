"""Find handlers in modules, in the hooks directory and in installed entry points.

`load_code` imports user code, so it runs only in the handler host, in a program that embeds a node,
or in a validation process. `read_directory` only reads files and runs in the node. Neither raises
for a broken source: it becomes a `LoadProblem`, and the rest is loaded.
"""

import importlib.util
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from types import ModuleType
from typing import Final, NamedTuple, cast

from hooks.configuration.assembly import HandlersFile, parse_handlers_file
from hooks.configuration.sections import ENTRY_POINT, ENTRY_POINTS_GROUP, CodeSources, LoadProblem
from hooks.configuration.toml_files import UnreadableFile, line_of, read_toml
from hooks.limits import DEFAULT_LIMITS, PROBLEM_BYTES_MAX, HookLimits
from hooks.registry import Function, Registry
from tremula.events.topics import closest
from tremula.runtime.api.decorators import CALLBACKS
from tremula.runtime.loading.declarations import is_marked, marked, unreachable, unstacked
from tremula.runtime.loading.references import imported_modules, namespace_of
from tremula.shadowing import find_user_spec, import_user_module
from tremula.values.encoding import keep_tail

# keeps these files from shadowing installed modules
_FILES_PACKAGE: Final = "tremula_hooks_directory"
_TEXT_BYTES_MAX: Final = PROBLEM_BYTES_MAX // 2  # leaves room for the name and path
_FRAMES_SHOWN: Final = 2
_FILES_MAX: Final = 1_000  # watched for changes
_INSTALL_PREFIXES: Final = (sys.prefix, sys.base_prefix)
_OWN_FOLDERS: Final = tuple(
    f"{Path(__file__).parents[2] / name}/" for name in ("cluster", "hooks", "tremula")
)


class FoundCode(NamedTuple):
    """The result of `load_code`."""

    registry: Registry
    problems: list[LoadProblem]
    files: list[str]  # to watch for changes, including those that failed to load


class Directory(NamedTuple):
    """The content of the hooks directory, sorted by file name."""

    modules: tuple[str, ...] = ()  # paths of *.py
    tables: tuple[HandlersFile, ...] = ()  # the parsed *.toml files
    problems: tuple[LoadProblem, ...] = ()


def load_code(
    sources: CodeSources,
    registry: Registry | None = None,
    on_load: Callable[[str], None] = lambda name: None,
) -> FoundCode:
    """Import the sources in order and collect their @hook functions.

    `on_load` receives each name before its import, so that the caller can identify an import that
    hangs.
    """
    found = FoundCode(Registry() if registry is None else registry, [], [])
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


def read_directory(directory: str | None, limits: HookLimits = DEFAULT_LIMITS) -> Directory:
    """Read `[hooks] directory`. Skip files that start with "_" or "."; modules may import them."""
    if directory is None:
        return Directory()
    try:
        paths = sorted(path for path in Path(directory).iterdir() if path.name[0] not in "._")
    except OSError as error:
        text = f"the directory cannot be read: {error.strerror}"
        return Directory(problems=(LoadProblem(name=directory, text=text),))
    modules = [path for path in paths if path.suffix == ".py"]
    tables = [path for path in paths if path.suffix == ".toml"]
    problems: list[LoadProblem] = []
    if len(modules) + len(tables) > limits.directory_files_max:
        text = f"{len(modules) + len(tables)} files; at most {limits.directory_files_max}"
        problems.append(LoadProblem(name=directory, text=text))
        modules, tables = [], []
    return Directory(
        tuple(map(str, modules)),
        tuple(read_handlers_file(path, limits) for path in tables),
        tuple(problems),
    )


def read_handlers_file(path: Path, limits: HookLimits = DEFAULT_LIMITS) -> HandlersFile:
    """Read a *.toml file with [[handlers]] or [[hooks.handlers]]."""
    if path.exists() and not path.is_file():
        return _unreadable(path, "is not a regular file")  # opening a pipe would block
    try:
        table, lines = read_toml(path)
    except UnreadableFile as error:
        has_line = error.location != str(path)
        return _unreadable(path, error.reason, error.location if has_line else "")

    def location(where: tuple[str | int, ...]) -> str:
        line = line_of(lines, where)
        return f"{path}:{line}" if line else str(path)

    return parse_handlers_file(str(path), table, location, limits)


def _unreadable(path: Path, text: str, location: str = "") -> HandlersFile:
    return HandlersFile(str(path), (), (LoadProblem(name=str(path), text=text, location=location),))


def _import_file(path: Path) -> ModuleType:
    """Import a file of the directory into a private package, so that its name cannot clash."""
    folder = str(path.parent)
    if folder not in sys.path:
        sys.path.append(folder)  # for helper modules that start with "_"
    if _FILES_PACKAGE not in sys.modules:
        sys.modules[_FILES_PACKAGE] = ModuleType(_FILES_PACKAGE)
    name = f"{_FILES_PACKAGE}.{path.stem}"
    spec = importlib.util.spec_from_file_location(name, path)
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
    installed = {point.name: point for point in entry_points(group=ENTRY_POINTS_GROUP)}
    if wanted is True:
        return [installed[name] for name in sorted(installed)]
    for name in wanted:
        if name not in installed:
            text = f'nothing that is installed has it in the group "{ENTRY_POINTS_GROUP}"'
            found.problems.append(
                LoadProblem(name=ENTRY_POINT + name, text=text, suggestion=closest(name, installed))
            )
    return [installed[name] for name in wanted if name in installed]


def _load_source(found: FoundCode, name: str, load: Callable[[], object]) -> None:
    """Import one source. Any exception, even `SystemExit`, becomes a `LoadProblem`."""
    try:
        loaded = load()
    except BaseException as error:
        found.problems.append(LoadProblem(name=name, text=_reason(error)))
        imported = sys.modules.keys() - {name}
        CALLBACKS[:] = [each for each in CALLBACKS if _home(each[1]) in imported]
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
    with_callbacks = {_home(callback) for _, callback in CALLBACKS}
    if not functions and getattr(loaded, "__name__", name) not in with_callbacks:
        found.problems.append(LoadProblem(name=name, text=text))
    for where, function in functions:
        try:
            found.registry.add(function, where)
        except ValueError as error:
            found.problems.append(LoadProblem(name=name, text=str(error)))
    if isinstance(loaded, ModuleType):
        for handler_id, text in unreachable(loaded).items():
            found.registry.note_namesake(handler_id)
            found.problems.append(LoadProblem(name=name, text=text))


def _home(callback: object) -> str:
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
    except (ImportError, ValueError, AttributeError):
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
