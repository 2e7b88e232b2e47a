"""Load a `NodeConfig` from a TOML file and the environment, or report all of its problems.

The environment overrides single keys: `TREMULA__RAFT__HEARTBEAT=100ms`. A value is parsed as TOML
(`true`, `5`, `["a:1", "b:1"]`), except that a string key takes it literally. Relative paths start
at the directory of the file. `include = "hooks.toml"`, before all sections, adds the sections of
another file.

`load` reads the tables, applies the environment, parses each section, and checks the relations
between sections. A problem names its key by a `Path`, a tuple such as `("raft", "heartbeat")`.
`_KeySources` turns that into a file and a line, or a variable. `FilePath` is a path on disk.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path as FilePath
from typing import Any

import tomli

from cluster.core.config.bounds import NodeLimits
from cluster.core.config.models import NODE_SECTIONS, SECTIONS, NodeConfig
from cluster.core.config.problems import ConfigError, LocatedProblem
from cluster.core.config.relations import relation_problems, relation_warnings
from hooks.configuration.assembly import resolve_handler_paths
from hooks.configuration.config import parse_hooks
from hooks.configuration.sections import HooksConfig
from hooks.configuration.tables import TableReader, resolve_paths
from hooks.configuration.terms import Path, Problem
from hooks.configuration.toml_files import UnreadableFile, line_of, read_text, read_toml
from tremula.events.topics import closest
from tremula.file_watch import Stamps, read_stamps
from tremula.runtime import project

ENVIRONMENT_PREFIX = "TREMULA__"
NOTHING: Mapping[str, Any] = {}
ANY_NODE: Mapping[str, Any] = {"node": {"name": "any", "data_dir": "any"}}
"""A placeholder [node] section, for loading a file that has only [hooks]."""


def load(
    path: FilePath,
    environment: Mapping[str, str],
    instead: Mapping[str, Any] = NOTHING,
    text: str | None = None,
    *,
    compiles_slow_schemas: bool = True,
) -> NodeConfig:
    """Load and validate a file, or raise `ConfigError` with all problems.

    `instead` supplies sections that a partial file lacks. `text` replaces the content of the file.
    """
    table, sources = _tables(path, text)
    table = {**{name: dict(section) for name, section in instead.items()}, **table}
    # `cluster init` writes these before all sections, so that [hooks] can be appended or included.
    for key in project.SETTINGS:
        if key in table and isinstance(table.setdefault("hooks", {}), dict):
            table["hooks"].setdefault(key, table.pop(key))
            sources.add_alias(("hooks", key), written_as=(key,))
    problems = [*_override(table, environment, sources), *_schemas(table, sources)]
    reader = _read_sections(table)
    sections = reader.values
    problems += reader.problems
    problems += relation_problems(sections)
    hooks, hooks_problems = _hooks(
        table, sections.get("limits", NodeLimits()), compiles_slow_schemas
    )
    problems += hooks_problems
    if problems or hooks is None:
        raise ConfigError(tuple(sources.locate(problem) for problem in problems))
    warnings = tuple(str(sources.locate(problem)) for problem in relation_warnings(sections))
    config = NodeConfig(**sections, hooks=hooks, warnings=warnings, stamps=sources.stamps)
    return _resolve_paths(config, path, sources)


def located(
    path: FilePath, problems: Iterable[Problem], environment: Mapping[str, str] = NOTHING
) -> ConfigError:
    """Return a `ConfigError` for problems that appeared only after the file had loaded."""
    _, sources = _tables(path)
    for _ in _override({}, environment, sources):
        pass  # the file has loaded before, so there are no problems
    return ConfigError(tuple(sources.locate(problem) for problem in problems))


def _tables(path: FilePath, text: str | None = None) -> tuple[dict[str, Any], _KeySources]:
    """Return the sections of a file and of the file that it includes."""
    stamps = read_stamps([path.absolute()])
    table, lines = _read(path, text)
    sources = _KeySources(path, lines, stamps)
    if (name := table.pop("include", None)) is None:
        return table, sources
    if not isinstance(name, str):
        raise ConfigError((sources.locate(Problem(("include",), "expected a path in quotes")),))
    included = path.absolute().parent / name
    if not included.is_file():
        problem = Problem(("include",), f"there is no file {included}")
        raise ConfigError((sources.locate(problem),))
    sources.included = included
    sources.stamps |= read_stamps([included])
    more, lines = _read(included)
    if twice := [Problem((each,), f"is also defined in {name}") for each in more if each in table]:
        raise ConfigError(tuple(sources.locate(problem) for problem in twice))
    sources.included_lines = lines
    return {**table, **more}, sources


def _read(path: FilePath, text: str | None = None) -> tuple[dict[str, Any], dict[Path, int]]:
    try:
        return read_toml(path, text)
    except UnreadableFile as error:
        raise ConfigError((LocatedProblem(error.location, Problem((), error.reason)),)) from None


class _KeySources:
    """Maps each key to its source: a line of a file, or an environment variable."""

    def __init__(self, file: FilePath, lines: dict[Path, int], stamps: Stamps) -> None:
        self.stamps = dict(stamps)  # see `NodeConfig`
        self._file = file
        self._lines = lines
        self.included: FilePath | None = None
        self.included_lines: dict[Path, int] = {}
        self.schemas: list[str] = []  # files that were read for veto rules
        self.variables: dict[Path, str] = {}

    def add_alias(self, path: Path, written_as: Path) -> None:
        """Locate a key at the line of its other spelling, unless it has a line of its own."""
        for lines in (self._lines, self.included_lines):
            if written_as in lines:
                lines.setdefault(path, lines[written_as])

    def locate(self, problem: Problem) -> LocatedProblem:
        for length in range(len(problem.path), 0, -1):
            if variable := self.variables.get(problem.path[:length]):
                return LocatedProblem(f"environment variable {variable}", problem)
        file, line = self._file, line_of(self._lines, problem.path)
        if self.included and (other := line_of(self.included_lines, problem.path)):
            file, line = self.included, other
        return LocatedProblem(f"{file}:{line}" if line else str(file), problem)

    def folder_of(self, section: str) -> FilePath:
        """Return the directory of the file that has a section; by default the main file's."""
        is_included = any(path[0] == section for path in self.included_lines)
        file = self.included if self.included and is_included else self._file
        return file.absolute().parent


def _override(
    table: dict[str, Any], environment: Mapping[str, str], sources: _KeySources
) -> Iterator[Problem]:
    for variable in sorted(environment):
        if not variable.startswith(ENVIRONMENT_PREFIX):
            continue
        path = tuple(part.lower() for part in variable[len(ENVIRONMENT_PREFIX) :].split("__"))
        *parents, key = path
        target: Any = table
        for name in parents:
            target = target.setdefault(name, {}) if isinstance(target, dict) else None
        if not parents or not isinstance(target, dict):
            sources.variables[(variable,)] = variable
            yield Problem((variable,), f"expected {ENVIRONMENT_PREFIX}SECTION__KEY")
            continue
        sources.variables[path] = variable
        _merge(target, {key: _value(path, environment[variable])})


def _merge(table: dict[str, Any], changes: Mapping[str, Any]) -> None:
    """Set some keys of a table and of the tables in it, and keep the others."""
    for key, value in changes.items():
        if isinstance(value, dict) and isinstance(table.get(key), dict):
            _merge(table[key], value)
        else:
            table[key] = value


def _schemas(table: dict[str, Any], sources: _KeySources) -> Iterator[Problem]:
    """Replace the schema paths of veto rules with the content of those files."""
    hooks = table.get("hooks")
    rules = hooks.get("veto") if isinstance(hooks, dict) else None
    for number, rule in enumerate(rules if isinstance(rules, list) else ()):
        if not isinstance(rule, dict) or not isinstance(name := rule.get("schema"), str):
            continue
        file, key = sources.folder_of("hooks") / name, ("hooks", "veto", number, "schema")
        rule["schema"] = {}
        sources.stamps |= read_stamps([file])
        try:
            rule["schema"] = json.loads(read_text(file))
            sources.schemas.append(str(file))
        except UnreadableFile as error:
            yield Problem(key, f"{error.location}: {error.reason}")
        except (ValueError, RecursionError) as error:
            yield Problem(key, f"{name} is not valid JSON: {error}")


def _value(path: tuple[str, ...], text: str) -> object:
    """Parse a variable as TOML for integers, booleans and arrays, and literally otherwise."""
    section = NODE_SECTIONS.get(path[0])
    key = section and (section.parser.keys or {}).get(path[1])
    if key and key.parser.keys:
        key = key.parser.keys.get(path[-1])
    if key is not None and type(key.default) not in (int, bool, tuple):
        return text
    try:
        return tomli.loads(f"value = {text}")["value"]
    except tomli.TOMLDecodeError, RecursionError:
        return text  # the key's parser rejects it


def _read_sections(table: Mapping[str, Any]) -> TableReader:
    """Parse all sections except [hooks]. The reader's values are the sections that are valid."""
    reader = TableReader({}, {})
    for name in table:
        if name not in SECTIONS:
            # Files in the hooks directory have these two arrays at the top level.
            is_misplaced = name in ("handlers", "schedules")
            suggestion = f"hooks.{name}" if is_misplaced else closest(name, SECTIONS)
            reader.problem(name, f"there is no section [{name}]", suggestion)
    # Other sections depend on [limits]. If it is invalid, they are checked against the defaults.
    for name in dict.fromkeys(("limits", *NODE_SECTIONS)):
        if name in table or NODE_SECTIONS[name].default is not None:
            reader.read(name, NODE_SECTIONS[name].parser, table.get(name, {}))
        reader.limits = reader.values.get("limits", NodeLimits()).hooks
    return reader


def _hooks(
    table: dict[str, Any], limits: NodeLimits, compiles_slow_schemas: bool
) -> tuple[HooksConfig | None, list[Problem]]:
    hooks = table.get("hooks", {})
    if not isinstance(hooks, dict):
        return None, [Problem(("hooks",), "expected a table")]
    return parse_hooks(hooks, limits=limits.hooks, compiles_slow_schemas=compiles_slow_schemas)


def _resolve_paths(config: NodeConfig, path: FilePath, sources: _KeySources) -> NodeConfig:
    """Resolve each relative path against the directory of the file that contains it."""
    sections = {
        name: resolve_paths(section, sources.folder_of(name))
        for name in NODE_SECTIONS
        if (section := getattr(config, name)) is not None
    }
    folder = sources.folder_of("webhooks")
    incoming = tuple(resolve_paths(each, folder) for each in config.webhooks.incoming)
    sections["webhooks"] = replace(config.webhooks, incoming=incoming)
    folder = sources.folder_of("hooks")
    hooks = replace(
        resolve_paths(config.hooks, folder),
        handlers=tuple(
            resolve_handler_paths(handler, str(folder)) for handler in config.hooks.handlers
        ),
        vetoes=tuple(
            replace(veto, code=veto.code and resolve_handler_paths(veto.code, str(folder)))
            for veto in config.hooks.vetoes
        ),
        schemas=tuple(sources.schemas),
    )
    config = replace(config, **sections, hooks=hooks)
    return replace(config, folder=folder, file=path.absolute(), included=sources.included)
