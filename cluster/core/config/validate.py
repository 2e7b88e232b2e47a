"""Validate hooks without a node: a configuration file, a handler file, a directory or a module.

The checks use the same code as a node at startup. Python code is imported by a separate handler
host, which is killed afterwards or at a timeout, so user code never runs in the calling process.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import NamedTuple

from cluster.core.config.file import ANY_NODE, NOTHING, load, located
from cluster.core.config.models import NodeConfig
from cluster.core.config.problems import ConfigError, LocatedProblem
from hooks.conditions.condition import load_warning
from hooks.configuration.assembly import Assembly, as_problem, assemble
from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.discovery import Directory, read_directory, read_handlers_file
from hooks.configuration.file_settings import FileSettings
from hooks.configuration.sections import CodeSources, HooksConfig, LoadProblem
from hooks.configuration.terms import Problem
from hooks.configuration.toml_files import UnreadableFile, read_toml
from hooks.handlers import frames
from hooks.limits import DEFAULT_LIMITS, HookLimits
from hooks.registry import RegisteredFunction
from hooks.schedules.cron_syntax import step_warning


class _ImportResult(NamedTuple):
    functions: tuple[RegisteredFunction, ...] = ()
    problems: tuple[LoadProblem, ...] = ()


class ValidationResult(NamedTuple):
    """All problems, and the names of the handlers, schedules and veto rules that were found."""

    problems: list[LocatedProblem]
    handlers: list[str]
    schedules: list[str]
    warnings: list[str]  # settings that have no effect, and unsupported conditions
    vetoes: Sequence[str] = ()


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
    found = _assembly(hooks, listing, environment, (str(config.folder),), limits)
    inside = [as_problem(problem) for problem in found.problems if problem.path]
    outside = [_located(problem) for problem in found.problems if not problem.path]
    return _result(found, hooks, [*located(path, inside).problems, *outside], [*config.warnings])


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
    found = _assembly(config, listing, environment, (), DEFAULT_LIMITS)
    wrong = [each for each in found.problems if each.suggestion or not each.may_be_elsewhere]
    return _result(found, config, [*map(_located, wrong)], [])


def _template_problems(found: Assembly) -> Iterator[LocatedProblem]:
    for handler in found.handlers:
        if isinstance(handler.settings, FileSettings) and handler.settings.template:
            from hooks.templates.sandbox import find_problem  # Jinja2 loads slowly

            if problem := find_problem(handler.settings.template):
                yield LocatedProblem(f"handler {handler.name}", Problem((), problem))


def _result(
    found: Assembly, config: HooksConfig, problems: list[LocatedProblem], warnings: list[str]
) -> ValidationResult:
    """Add the findings about templates, schedules and conditions, and list what was found."""
    for schedule in found.schedules:
        if warning := step_warning(schedule.definition["timing"].get("cron")):
            warnings.append(f"schedule {schedule.name}: {warning}")
    conditions = [(handler.name, handler.filter) for handler in found.handlers]
    conditions += [(veto.name, veto.rule.require) for veto in config.vetoes]
    warnings += [f"{name}: {each}" for name, text in conditions if (each := load_warning(text))]
    elsewhere = [problem.handler for problem in found.problems if problem.may_be_elsewhere]
    return ValidationResult(
        problems=[*problems, *_template_problems(found)],
        handlers=[each.name for each in (*found.handlers, *elsewhere) if each is not None],
        schedules=[schedule.name for schedule in found.schedules],
        warnings=warnings,
        vetoes=[veto.name for veto in config.vetoes],
    )


def _assembly(
    config: HooksConfig,
    listing: Directory,
    environment: Mapping[str, str],
    paths: Sequence[str],
    limits: HookLimits,
) -> Assembly:
    sources = CodeSources(config.modules, listing.modules, config.entry_points)
    code = _import(sources, environment, paths, limits) if any(sources) else _ImportResult()
    problems = [*listing.problems, *code.problems]
    return assemble(config, code.functions, listing.tables, problems, limits)


def _located(problem: LoadProblem) -> LocatedProblem:
    """Add the location, and the name of the subject unless the location includes it."""
    location = problem.location or problem.name
    file, _, line = location.rpartition(":")  # or module and function
    has_location = problem.name in (location, line) or (file == problem.name and line.isdigit())
    text = problem.text.replace(f"{problem.name}:", "line ") if has_location else problem.text
    named = Problem(() if has_location else (problem.name,), text, problem.suggestion)
    return LocatedProblem(location, named)


def _import(
    sources: CodeSources,
    environment: Mapping[str, str],
    paths: Sequence[str],
    limits: HookLimits,
) -> _ImportResult:
    """Import the sources in a temporary handler host and return what it found."""
    settings = {
        "sources": list(sources), "paths": list(paths), "limits": asdict(limits), "client": None,
    }  # fmt: skip
    host = subprocess.Popen(
        [sys.executable, "-P", "-m", "hooks.handlers.host_main"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,  # only a running node logs the output of modules
        start_new_session=True,
        env={**environment, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
    )
    with host:
        try:
            start = frames.pack(frames.START, frames.VERSION, settings)
            output, _ = host.communicate(start, timeout=limits.host_start_ms_max / 1000)
        except subprocess.TimeoutExpired as expired:
            text = f"did not load in {limits.host_start_ms_max} ms"
            return _decode_output(expired.output or b"", limits, text)
        finally:
            # Kill the whole group: a module may have started other processes.
            with suppress(ProcessLookupError):
                os.killpg(host.pid, signal.SIGKILL)
    return _decode_output(output, limits, "the process in which it was imported ended")


def _decode_output(output: bytes, limits: HookLimits, otherwise: str) -> _ImportResult:
    """Decode the host's output. If it ends early, report `otherwise` for the current source."""
    try:
        messages = list(frames.FrameReader(limits.host_frame_bytes_max).feed(output))
    except ValueError as error:
        return _failed_import(f"the handler host sent an invalid message: {error}")
    loading = "Python code"
    for message in messages:
        if message[0] == frames.LOADING:
            loading = str(message[1])
        if message[0] == frames.REFUSED:
            return _failed_import(str(message[1]))
        if message[0] == frames.READY:
            functions = [RegisteredFunction(*each) for each in message[1]]
            problems = [
                LoadProblem(name=name, text=text, suggestion=suggestion)
                for name, text, suggestion in message[2]
            ]
            return _ImportResult(tuple(functions), tuple(problems))
    return _failed_import(otherwise, loading)


def _failed_import(text: str, name: str = "Python code") -> _ImportResult:
    return _ImportResult(problems=(LoadProblem(name=name, text=text),))
