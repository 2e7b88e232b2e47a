"""From a TOML file and the environment to a `NodeConfig`, or to the list of all that is wrong.

The environment overrides single keys: `TREMULA__RAFT__HEARTBEAT=100ms`. A value is taken as TOML
(`true`, `5`, `["a:1", "b:1"]`), except that a key which holds text takes it as it stands.
Relative paths count from the directory of the file. `include = "hooks.toml"`, before all sections,
adds those of another file.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path as FilePath
from typing import Any, TypeVar, get_args, get_origin

import tomli
from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from cluster.config.bounds import NodeLimits, node_limits
from cluster.config.models import (
    MODELS,
    OPTIONAL,
    SECTIONS,
    GatewaySection,
    NodeConfig,
    NodeSection,
    TlsSection,
)
from cluster.config.problems import ConfigError, Located, dotted
from cluster.config.relations import relation_problems, relation_warnings
from cluster.config.values import Section
from hooks.configuration.assembly import at_folder
from hooks.configuration.config import HooksConfig, parse_hooks
from hooks.configuration.durations import translate, without_unit
from hooks.configuration.retired import take_out
from hooks.configuration.terms import Path, Problem
from hooks.configuration.toml_lines import key_lines, line_of
from hooks.vetoes import config as veto_config
from pubsub.encoding import NotText, TooLarge, decode, read_whole
from pubsub.topics import closest

Credentials = TypeVar("Credentials", TlsSection, GatewaySection)
ENVIRONMENT_PREFIX = "TREMULA__"
_WANTED = {
    "string_type": "text in quotes",
    "int_type": "an integer",
    "bool_type": "true or false",
    "tuple_type": "an array, [...]",
    "model_type": "a table",
}
NOTHING: Mapping[str, Any] = {}
ANY_NODE: Mapping[str, Any] = {"node": {"name": "any", "data_dir": "any"}}
"""The section that a file of [hooks] alone lacks (`load`)."""
FILE_BYTES_MAX = 1 << 20  # a configuration of a megabyte is some other file


def load(
    path: FilePath,
    environment: Mapping[str, str],
    instead: Mapping[str, Any] = NOTHING,
    text: str | None = None,
) -> NodeConfig:
    """Read and check everything; raises `ConfigError` with all problems. `instead` has sections for
    a file that is only a part of a node's; `text` is what the file is going to say."""
    table, places = _tables(path, _read(path) if text is None else text)
    table = {**{name: dict(section) for name, section in instead.items()}, **table}
    doubtful = list(take_out(table))
    problems = [*_override(table, environment, places), *_durations(table, MODELS, (), places)]
    problems += _schemas(table, places)
    sections, shape_problems = _sections(table)
    limits, limits_problems = (
        node_limits(sections["limits"]) if "limits" in sections else (None, [])
    )
    problems += _label_problems(sections.get("node"), limits or NodeLimits())
    # A [limits] that is wrong is reported as such; what depends on it is held to the defaults.
    hooks, hooks_problems = _hooks(table, limits or NodeLimits())
    problems += [*shape_problems, *limits_problems, *relation_problems(sections), *hooks_problems]
    if problems or hooks is None or limits is None:
        raise ConfigError(tuple(places.locate(problem) for problem in problems))
    doubtful += relation_warnings(sections)
    warnings = tuple(str(places.locate(problem)) for problem in doubtful)
    config = NodeConfig(**{**sections, "limits": limits, "hooks": hooks, "warnings": warnings})  # type: ignore[arg-type]
    return _absolute(config, path, places)


def located(
    path: FilePath, problems: Iterable[Problem], environment: Mapping[str, str] = NOTHING
) -> ConfigError:
    """The refusal of a file that had loaded: problems that showed only when it was used."""
    _, places = _tables(path, _read(path))
    for _ in _override({}, environment, places):
        pass  # it had loaded: there are no problems
    return ConfigError(tuple(places.locate(problem) for problem in problems))


def _tables(path: FilePath, text: str) -> tuple[dict[str, Any], _Places]:
    """The sections of a file, with those of the file that it includes."""
    table, places = _table(path, text), _Places(path, key_lines(text))
    if (name := table.pop("include", None)) is None:
        return table, places
    if not isinstance(name, str):
        raise ConfigError((places.locate(Problem(("include",), "a file in quotes is expected")),))
    included = path.absolute().parent / name
    if not included.is_file():
        problem = Problem(("include",), f"there is no file {included}")
        raise ConfigError((places.locate(problem),))
    places.included = included
    text = _read(included)
    more = _table(included, text)
    if twice := [Problem((each,), f"{name} has it too") for each in more if each in table]:
        raise ConfigError(tuple(places.locate(problem) for problem in twice))
    places.of_included = key_lines(text)
    return {**table, **more}, places


def _table(path: FilePath, text: str) -> dict[str, Any]:
    try:
        return tomli.loads(text)
    except tomli.TOMLDecodeError as error:
        problem = Problem((), f"is not TOML: {error.msg}")
        raise ConfigError((Located(f"{path}:{error.lineno}", problem),)) from None
    except RecursionError:
        raise ConfigError((Located(str(path), Problem((), "is nested too deeply")),)) from None


class _Places:
    """Where each path was written: a line of a file, or a variable that overrides it."""

    def __init__(self, file: FilePath, lines: dict[Path, int]) -> None:
        self._file = file
        self._lines = lines
        self.included: FilePath | None = None
        self.of_included: dict[Path, int] = {}
        self.schemas: list[str] = []  # files that were read for veto rules
        self.variables: dict[Path, str] = {}
        self.written: dict[Path, Path] = {}  # how the file has a key that the configuration has

    def locate(self, problem: Problem) -> Located:
        problem = replace(problem, path=self.written.get(problem.path, problem.path))
        for length in range(len(problem.path), 0, -1):
            if variable := self.variables.get(problem.path[:length]):
                return Located(f"environment variable {variable}", problem)
        file, line = self._file, line_of(self._lines, problem.path)
        if self.included and (other := line_of(self.of_included, problem.path)):
            file, line = self.included, other
        return Located(f"{file}:{line}" if line else str(file), problem)

    def folder_of(self, section: str) -> FilePath:
        """Where the file lies that has a section, or would have it."""
        is_included = any(path[0] == section for path in self.of_included)
        file = self.included if self.included and is_included else self._file
        return file.absolute().parent


def _read(path: FilePath) -> str:
    try:
        with path.open("rb") as file:
            return decode(read_whole(file, FILE_BYTES_MAX))
    except TooLarge as error:
        reason = str(error)
    except OSError as error:
        reason = f"cannot be read: {error.strerror}"
    except NotText as error:
        raise ConfigError((Located(f"{path}:{error.line}", Problem((), error.detail)),)) from None
    raise ConfigError((Located(str(path), Problem((), reason)),))


def _override(
    table: dict[str, Any], environment: Mapping[str, str], places: _Places
) -> Iterator[Problem]:
    for variable in sorted(environment):
        if not variable.startswith(ENVIRONMENT_PREFIX):
            continue
        path = tuple(part.lower() for part in variable[len(ENVIRONMENT_PREFIX) :].split("__"))
        if len(path) != 2:
            places.variables[(variable,)] = variable
            yield Problem((variable,), f"expected {ENVIRONMENT_PREFIX}SECTION__KEY")
            continue
        section, key = path
        places.variables[path] = variable
        target = table.setdefault(section, {})
        if isinstance(target, dict):
            shorter = without_unit(MODELS[section].model_fields) if section in MODELS else {}
            for name, longer in shorter.items():
                if key in (name, longer):  # whichever of the two the file has
                    target.pop(name, None)
                    target.pop(longer, None)
            target[key] = _value(section, key, environment[variable])


def _schemas(table: dict[str, Any], places: _Places) -> Iterator[Problem]:
    """Put the schemas of veto rules in the place of the files that have them."""
    hooks = table.get("hooks")
    rules = hooks.get("veto") if isinstance(hooks, dict) else None
    for number, rule in enumerate(rules if isinstance(rules, list) else ()):
        if not isinstance(rule, dict) or not isinstance(name := rule.get("schema"), str):
            continue
        try:
            file = places.folder_of("hooks") / name
            rule["schema"] = json.loads(_read(file))
            places.schemas.append(str(file))
        except (ConfigError, ValueError, RecursionError) as error:
            rule["schema"] = {}
            wrong = error if isinstance(error, ConfigError) else f"{name} is no JSON: {error}"
            yield Problem(("hooks", "veto", number, "schema"), str(wrong))


def _durations(
    table: dict[str, Any], models: Mapping[str, Any], path: Path, places: _Places
) -> Iterator[Problem]:
    """Put milliseconds in the place of durations, in the tables of these models."""
    for name, model in models.items():
        section = table.get(name)
        if not isinstance(section, dict):
            continue
        inner = {key: field.annotation for key, field in model.model_fields.items()}
        tables = {key: kind for key, kind in inner.items() if hasattr(kind, "model_fields")}
        yield from _durations(section, tables, (*path, name), places)
        written, problems = translate(section, inner)
        places.written.update(
            {(*path, name, key): (*path, name, word) for key, word in written.items()}
        )
        yield from (Problem((*path, name, word), wrong) for word, wrong in problems.items())


def _value(section: str, key: str, text: str) -> object:
    """TOML for numbers, switches and arrays; a key that holds text takes it as it stands."""
    model = MODELS.get(section)
    field = model.model_fields.get(key) if model else None
    holds_text = field is not None and not (
        field.annotation in (int, bool) or get_origin(field.annotation) is tuple
    )
    if holds_text:
        return text
    try:
        return tomli.loads(f"value = {text}")["value"]
    except (tomli.TOMLDecodeError, RecursionError):
        return text  # refused by its type, which then shows the text


def _sections(table: dict[str, Any]) -> tuple[dict[str, Section], list[Problem]]:
    sections: dict[str, Section] = {}
    problems = [
        Problem((name,), f"there is no section [{name}]", _meant(name))
        for name in table
        if name not in SECTIONS
    ]
    for name, model in MODELS.items():
        if name in OPTIONAL and name not in table:
            continue
        if not isinstance(table.get(name, {}), dict):
            problems.append(Problem((name,), f"must be a table, [{name}]"))
            continue
        try:
            sections[name] = model.model_validate(table.get(name, {}))
        except ValidationError as error:
            for detail in error.errors():
                problems += _problems(name, model, detail)
    return sections, problems


def _meant(name: str) -> str | None:
    """The right name of a section; that of a list which a file of the hooks directory may have."""
    return f"hooks.{name}" if name in ("handlers", "schedules") else closest(name, SECTIONS)


def _label_problems(node: Section | None, limits: NodeLimits) -> Iterator[Problem]:
    most = limits.hooks.labels_max
    if isinstance(node, NodeSection) and len(node.labels) > most:
        yield Problem(("node", "labels"), f"{len(node.labels)} labels; at most {most}")


def _hooks(table: dict[str, Any], limits: NodeLimits) -> tuple[HooksConfig | None, list[Problem]]:
    hooks = table.get("hooks", {})
    if not isinstance(hooks, dict):
        return None, [Problem(("hooks",), "must be a table, [hooks]")]
    return parse_hooks(hooks, limits=limits.hooks)


def _problems(section: str, model: type[BaseModel], detail: ErrorDetails) -> Iterator[Problem]:
    path = (section, *detail["loc"])
    kind, given, context = detail["type"], detail["input"], detail.get("ctx", {})
    if kind == "missing":
        yield Problem(path, "is missing")
    elif kind == "extra_forbidden":
        keys = list(_keys(model, detail["loc"][:-1]))
        nearest = closest(str(path[-1]), keys)
        known = "" if nearest else f" (keys: {', '.join(keys)})"
        yield Problem(path, f"there is no such key in {dotted(path[:-1])}{known}", nearest)
    elif kind == "literal_error":
        expected = context["expected"]
        nearest = closest(given, _quoted(expected)) if isinstance(given, str) else None
        yield Problem(path, f"expected {expected}, got {given!r}", nearest)
    elif kind == "value_error":
        yield Problem(path, str(context["error"]))
    else:
        wanted = _WANTED.get(kind) or detail["msg"].removeprefix("Input should be ")
        yield Problem(path, f"must be {wanted}, got {given!r}")


def _quoted(expected: str) -> list[str]:
    return expected.replace(" or ", ", ").replace("'", "").split(", ")


def _keys(model: Any, location: tuple[int | str, ...]) -> Iterator[str]:
    """The keys of the table at `location` below `model`."""
    for part in location:
        if isinstance(part, int):
            continue
        annotation = model.model_fields[part].annotation
        model = next(iter(get_args(annotation)), annotation)  # Model, or tuple[Model, ...]
    yield from model.model_fields


def _absolute(config: NodeConfig, path: FilePath, places: _Places) -> NodeConfig:
    """With each relative path counted from the folder of the file that has it."""
    data_dir = places.folder_of("node") / config.node.data_dir
    tls = _with_folder(config.tls, places.folder_of("tls"))
    gateway = config.gateway and _with_folder(config.gateway, places.folder_of("gateway"))
    keys = config.jwt.keys
    jwt_paths = {"keys": str(places.folder_of("jwt") / keys)} if keys else {}
    hooks, folder = config.hooks, places.folder_of("hooks")
    directory = None if hooks.directory is None else str(folder / hooks.directory)
    handlers = tuple(at_folder(handler, str(folder)) for handler in hooks.handlers)
    rules = tuple(veto_config.at_folder(veto, str(folder)) for veto in hooks.vetoes)
    schemas = tuple(places.schemas)
    return replace(
        config,
        folder=folder,
        file=path.absolute(),
        included=places.included,
        node=config.node.model_copy(update={"data_dir": data_dir}),
        tls=tls,
        gateway=gateway,
        jwt=config.jwt.model_copy(update=jwt_paths),
        webhooks=config.webhooks.at(places.folder_of("webhooks")),
        hooks=replace(hooks, directory=directory, handlers=handlers, vetoes=rules, schemas=schemas),
    )


def _with_folder(section: Credentials, folder: FilePath) -> Credentials:
    """A section whose certificates are counted from its folder."""
    paths = {
        key: folder / value
        for key in ("ca", "certificate", "key")
        if (value := getattr(section, key, None)) is not None
    }
    return section.model_copy(update=paths)
