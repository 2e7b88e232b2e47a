"""Validate hooks without a node: a configuration file, a handler file, a directory or a module.

The checks use the same code as a node at startup. Python code is imported by a separate handler
host, which is killed afterwards or at a timeout, so user code never runs in the calling process.

`validate_path` detects the kind of input. `_assembly` imports its code, and combines the functions
with the TOML tables into an `Assembly`: the handlers, schedules and problems. `_result` adds the
checks of templates, schedules and conditions.
"""

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import trio

from cluster.core.config.file import ANY_NODE, NOTHING, load, located
from cluster.core.config.models import NodeConfig
from cluster.core.config.problems import ConfigError, LocatedProblem
from hooks.conditions.condition import load_warning
from hooks.configuration.assembly import Assembly, as_problem, assemble
from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.discovery import Directory, read_directory, read_handlers_file
from hooks.configuration.file_settings import FileSettings
from hooks.configuration.sections import HooksConfig, LoadProblem
from hooks.configuration.terms import Problem
from hooks.configuration.toml_files import UnreadableFile, read_toml
from hooks.handlers.host_code import HostCode
from hooks.limits import DEFAULT_LIMITS, HookLimits
from hooks.routing import view_warning
from hooks.schedules.cron_syntax import step_warning
from tremula.runtime.loading.plans import FunctionPlan
from tremula.runtime.loading.sources import CodeSources
from tremula.runtime.project import to_variables
from tremula.runtime.supervisor.template import NotLoaded, Template


class ValidationResult(NamedTuple):
    """All problems, and the names of the handlers, schedules and veto rules that were found."""

    problems: list[LocatedProblem]
    handlers: list[str]
    schedules: list[str]
    warnings: list[str]  # settings that have no effect, and unsupported conditions
    vetoes: Sequence[str] = ()
    plans: Sequence[FunctionPlan] = ()


def validate_path(path: Path, environment: Mapping[str, str]) -> ValidationResult:
    """Validate `path` as a node would.

    A directory is treated as the `directory` of [hooks], and a *.py file or a file with
    [[handlers]] as one of its files. Any other file is a node's configuration, or only its [hooks]
    (as for `cluster dev --hooks`); `environment` overrides its keys. Blocks while modules are
    imported, for at most `host_start_ms_max`.
    """
    if path.is_dir():
        folder = str(path.absolute())
        return _validate_alone(HooksConfig(directory=folder), read_directory(folder), environment)
    if path.suffix == ".py":
        file = str(path.absolute())
        return _validate_alone(HooksConfig(directory=file), Directory(modules=(file,)), environment)
    table = _table(path, unreadable={"node": {}})
    if ("handlers" in table or "schedules" in table) and "node" not in table:
        listing = Directory(tables=(read_handlers_file(path),))
        return _validate_alone(HooksConfig(), listing, environment)
    try:
        config = load(path, environment, NOTHING if "node" in table else ANY_NODE)
    except ConfigError as error:
        return ValidationResult(list(error.problems), [], [], [])
    return validate_hooks(path, config, environment)


def read_handlers(path: Path, environment: Mapping[str, str]) -> list[HandlerDefinition] | None:
    """Return the handlers in the tables of a configuration or handler file, without running code.

    Return None for any other file. Raises ConfigError.
    """
    table = _table(path, unreadable={})
    if "handlers" in table:
        file = read_handlers_file(path)
        if file.problems:
            raise ConfigError(tuple(map(_located, file.problems)))
        return [candidate.handler for candidate in file.handlers]
    if not table.keys() & {"hooks", "node"}:
        return None
    hooks = load(path, environment, NOTHING if "node" in table else ANY_NODE).hooks
    files = read_directory(hooks.directory).tables
    return [*hooks.handlers, *(each.handler for file in files for each in file.handlers)]


def validate_hooks(
    path: Path, config: NodeConfig, environment: Mapping[str, str]
) -> ValidationResult:
    """Validate the directory and the code that a configuration's [hooks] refers to."""
    hooks, limits = config.hooks, config.limits.hooks
    listing = read_directory(hooks.directory, limits)
    found, code = _assembly(hooks, listing, environment, (str(config.folder),), limits)
    inside = [as_problem(problem) for problem in found.problems if problem.path]
    outside = [_located(problem) for problem in found.problems if not problem.path]
    return _result(
        found, code, hooks, [*located(path, inside).problems, *outside], [*config.warnings]
    )


def _table(path: Path, unreadable: Mapping[str, object]) -> Mapping[str, object]:
    """Read a file to detect its kind. Errors are reported later, when it is loaded."""
    try:
        return read_toml(path)[0]
    except UnreadableFile:
        return unreadable


def _validate_alone(
    config: HooksConfig, listing: Directory, environment: Mapping[str, str]
) -> ValidationResult:
    """Validate a part in isolation.

    A missing name may be defined elsewhere, so it is reported only if it looks like a misspelling.
    """
    found, code = _assembly(config, listing, environment, (), DEFAULT_LIMITS)
    wrong = [each for each in found.problems if each.suggestion or not each.may_be_elsewhere]
    return _result(found, code, config, [*map(_located, wrong)], [])


def _template_problems(found: Assembly) -> Iterator[LocatedProblem]:
    for handler in found.handlers:
        if isinstance(handler.settings, FileSettings) and handler.settings.template:
            from hooks.templates.sandbox import find_problem  # Jinja2 loads slowly

            if problem := find_problem(handler.settings.template):
                yield LocatedProblem(f"handler {handler.name}", Problem((), problem))


def _result(
    found: Assembly,
    code: Template | None,
    config: HooksConfig,
    problems: list[LocatedProblem],
    warnings: list[str],
) -> ValidationResult:
    """Add the findings about templates, schedules and conditions, and list what was found."""
    for schedule in found.schedules:
        if warning := step_warning(schedule.definition["timing"].get("cron")):
            warnings.append(f"schedule {schedule.name}: {warning}")
    conditions = [(handler.name, handler.filter) for handler in found.handlers]
    conditions += [(veto.name, veto.rule.require) for veto in config.vetoes]
    warnings += [f"{name}: {each}" for name, text in conditions if (each := load_warning(text))]
    warnings += [f"{each.name}: {text}" for each in found.handlers if (text := view_warning(each))]
    elsewhere = [problem.handler for problem in found.problems if problem.may_be_elsewhere]
    return ValidationResult(
        problems=[*problems, *_template_problems(found)],
        handlers=[each.name for each in (*found.handlers, *elsewhere) if each is not None],
        schedules=[schedule.name for schedule in found.schedules],
        warnings=[*warnings, *(code.warnings if code else ())],
        plans=code.plans if code else (),
        vetoes=[veto.name for veto in config.vetoes],
    )


def _assembly(
    config: HooksConfig,
    listing: Directory,
    environment: Mapping[str, str],
    paths: Sequence[str],
    limits: HookLimits,
) -> tuple[Assembly, Template | None]:
    """Import the code. Return all definitions, and what the importing process has reported."""
    sources = CodeSources(config.modules, listing.modules, config.entry_points)
    code = HostCode(sources, {**environment, **to_variables(config.declarations)}, paths, limits)
    if any(sources):
        with ThreadPoolExecutor() as thread:  # the caller may be inside trio
            thread.submit(trio.run, _import, code).result()
    problems = [*listing.problems, *code.problems]
    return assemble(config, code.functions, listing.tables, problems, limits), code.template


def _located(problem: LoadProblem) -> LocatedProblem:
    """Add the location, and the name of the subject unless the location includes it."""
    location = problem.location or problem.name
    file, _, line = location.rpartition(":")  # or module and function
    has_location = problem.name in (location, line) or (file == problem.name and line.isdigit())
    text = problem.text.replace(f"{problem.name}:", "line ") if has_location else problem.text
    named = Problem(() if has_location else (problem.name,), text, problem.suggestion)
    return LocatedProblem(location, named)


async def _import(code: HostCode) -> None:
    """Import the code in a temporary process, which runs no callbacks."""
    try:
        async with code.loaded():
            pass
    except NotLoaded as error:
        code.problems = [LoadProblem(name=error.source or "Python code", text=error.reason)]
