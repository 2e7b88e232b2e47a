"""Read the hooks directory, without importing anything. A broken file becomes a `LoadProblem`."""

from pathlib import Path
from typing import NamedTuple

from hooks.configuration.assembly import HandlersFile, parse_handlers_file
from hooks.configuration.sections import LoadProblem
from hooks.configuration.toml_files import UnreadableFile, line_of, read_toml
from hooks.limits import DEFAULT_LIMITS, HookLimits


class Directory(NamedTuple):
    """The content of the hooks directory, sorted by file name."""

    modules: tuple[str, ...] = ()  # paths of *.py
    tables: tuple[HandlersFile, ...] = ()  # the parsed *.toml files
    problems: tuple[LoadProblem, ...] = ()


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
