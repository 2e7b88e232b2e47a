"""Combine the handlers of the configuration file, the hooks directory and Python code, and leave
out those that cannot load. Pure code: the caller reads the files.

Each definition becomes a `Candidate`, and passes a series of `_drop_*` checks. A check appends a
`LoadProblem` to the list `found` for each candidate that it drops. The node runs the remaining
handlers, unless a problem is `required`, which prevents its start.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import PurePath
from typing import Any, Final, NamedTuple

from hooks.configuration import hook_groups
from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.file_settings import FileSettings
from hooks.configuration.handlers import parse_handler
from hooks.configuration.python_settings import PythonSettings
from hooks.configuration.relations import (
    DECORATOR_KEYS,
    cycles_of_after,
    describe_cycle,
    unknown_after,
)
from hooks.configuration.schedules import SCHEDULES, DeclaredSchedule
from hooks.configuration.sections import HooksConfig, LoadProblem
from hooks.configuration.shell_settings import ShellSettings
from hooks.configuration.tables import resolve_paths
from hooks.configuration.terms import Path, Problem
from hooks.limits import DEFAULT_LIMITS, HookLimits
from tremula.events.topics import closest
from tremula.jobs.definition import Policy, with_keep
from tremula.runtime import project
from tremula.runtime.loading.registry import RegisteredFunction
from tremula.runtime.loading.sources import ENTRY_POINT

_FILE_KEYS: Final = ("handlers", "hooks", "schedules")

Locate = Callable[[Path], str]
"""Returns the location of a key as FILE:LINE."""
_IN_NODE_FILE: Final = ""  # the location of what the node's own configuration defines


class Candidate(NamedTuple):
    """A handler that may be run, and where it is defined."""

    handler: HandlerDefinition
    location: str
    path: Path = ()  # in the node's configuration file


class LocatedSchedule(NamedTuple):
    """A schedule and its location."""

    schedule: DeclaredSchedule
    location: str


class HandlersFile(NamedTuple):
    """A *.toml file of the directory."""

    path: str
    handlers: tuple[Candidate, ...] = ()
    problems: tuple[LoadProblem, ...] = ()
    schedules: tuple[LocatedSchedule, ...] = ()


class Assembly(NamedTuple):
    """The handlers that this node can run, the load problems, and the declared schedules."""

    handlers: tuple[HandlerDefinition, ...]
    problems: tuple[LoadProblem, ...]
    schedules: tuple[DeclaredSchedule, ...] = ()

    @property
    def fatal(self) -> tuple[LoadProblem, ...]:
        """The problems that prevent the node from starting."""
        return tuple(problem for problem in self.problems if problem.required)


def as_problem(problem: LoadProblem) -> Problem:
    """Convert a load problem to a problem with a path in the node's configuration file."""
    if problem.path:
        return Problem(problem.path, problem.text, problem.suggestion)
    return Problem(
        ("hooks",), f"{problem.location or problem.name}: {problem.text}", problem.suggestion
    )


def resolve_handler_paths(handler: HandlerDefinition, folder: str) -> HandlerDefinition:
    """Return the handler with its relative paths resolved against `folder`."""
    settings = handler.settings
    return replace(handler, settings=settings and resolve_paths(settings, folder))


def parse_handlers_file(
    path: str, table: Mapping[str, object], locate: Locate, limits: HookLimits = DEFAULT_LIMITS
) -> HandlersFile:
    """Parse `[[handlers]]` and `[[schedules]]`, with or without the `hooks.` prefix.

    The name of a file's only handler defaults to the file name.
    """
    problems: list[LoadProblem] = []

    def report(problem: Problem, known: int = 0, **fields: Any) -> None:
        """`known` is the length of the part of the key that the message leaves out."""
        key = ".".join(str(part) for part in problem.path[known:])
        text = f"{key}: {problem.message}" if key else problem.message
        found = LoadProblem(name=path, text=text, location=locate(problem.path))
        problems.append(replace(found, suggestion=problem.suggestion, **fields))

    for key in table:
        if key not in _FILE_KEYS:
            report(Problem((key,), "unknown key", closest(key, _FILE_KEYS)))
    section = table.get("hooks", {})
    if not isinstance(section, Mapping):
        report(Problem(("hooks",), "expected a table"))
        section = {}
    for key in section:
        if key not in ("handlers", "schedules"):
            report(Problem(("hooks", key), "is only valid in the node's configuration file"))
    handlers: list[Candidate] = []
    folder, stem = str(PurePath(path).parent), PurePath(path).stem
    for at, tables in ((("handlers",), table), (("hooks", "handlers"), section)):
        rows = tables.get("handlers", [])
        if not isinstance(rows, list | tuple):
            report(Problem(at, "expected an array of tables: [[handlers]]"))
            continue
        for number, row in enumerate(rows):
            where = (*at, number)
            if not isinstance(row, Mapping):
                report(Problem(where, "expected a table"))
                continue
            if "name" not in row and len(rows) == 1:
                row = {"name": stem, **row}
            handler, errors = parse_handler(row, where, limits)
            if handler is not None:
                handlers.append(Candidate(resolve_handler_paths(handler, folder), locate(where)))
            name, required = str(row.get("name", path)), row.get("required") is True
            for error in errors:
                report(error, len(where), name=name, required=required)
    schedules: list[LocatedSchedule] = []
    for at, tables in ((("schedules",), table), (("hooks", "schedules"), section)):
        declared, errors = SCHEDULES.parse(tables.get("schedules", ()), at, limits)
        schedules += [LocatedSchedule(each, locate((*at, each.number))) for each in declared]
        for error in errors:
            report(error)
    if not handlers and not schedules and not problems:
        problems.append(LoadProblem(name=path, text="has no [[handlers]] and no [[schedules]]"))
    return HandlersFile(path, tuple(handlers), tuple(problems), tuple(schedules))


def assemble(
    config: HooksConfig,
    functions: Sequence[RegisteredFunction],
    files: Sequence[HandlersFile] = (),
    problems: Sequence[LoadProblem] = (),
    limits: HookLimits = DEFAULT_LIMITS,
    variables: Mapping[str, str] | None = None,
) -> Assembly:
    """Combine all sources. `problems` come from loading the directory and the Python code.

    If a `[[handlers]]` table names a function, only that table defines the handler. If two handlers
    have the same name, the first wins, in this order: the configuration file, the directory by file
    name, then the code by module. Raises ValueError if the project's `variables` are invalid.
    """
    found = [_with_path(config, problem) for problem in problems]
    candidates = [
        Candidate(handler, _IN_NODE_FILE, ("hooks", "handlers", number))
        for number, handler in enumerate(config.handlers)
    ]
    for file in files:
        candidates += file.handlers
        found += file.problems
    named = {_function_of(candidate.handler) for candidate in candidates}
    vetoes = [
        Candidate(veto.code, _IN_NODE_FILE, ("hooks", "veto", number))
        for number, veto in enumerate(config.vetoes)
        if veto.code is not None
    ]
    named |= {_function_of(veto.handler) for veto in vetoes}
    without_code: list[LoadProblem] = []
    forbidden = partial(_forbidden_command, config)
    _drop_refused(_drop_without_function(vetoes, functions, without_code), forbidden, without_code)
    # Drop `handler`, or the veto's code would be registered as a handler.
    found += [replace(problem, handler=None) for problem in without_code]
    candidates = _drop_without_function(candidates, functions, found)
    for function in functions:
        wrong = _unknown_options(function)
        found += wrong
        if function.handler_id not in named and not wrong:
            candidates += _parse_decorated(function, found, limits)
    candidates = _drop_refused(candidates, config.routing_problem, found)
    candidates = _drop_refused(candidates, forbidden, found)
    by_id = {function.handler_id: function for function in functions}
    candidates = [_with_origin(candidate, by_id) for candidate in candidates]
    candidates = _drop_duplicates(candidates, found, limits)
    candidates = _drop_stuck(candidates, found)
    schedules = _schedules(config, files, found)
    if config.required:
        found = [replace(problem, required=not problem.is_tolerated) for problem in found]
    elif any(problem.required and problem.may_be_elsewhere for problem in found):
        # The missing part may be in a source that failed to load, so report those as fatal too.
        unread = [replace(problem, required=True) for problem in found[: len(problems)]]
        found = [*unread, *found[len(problems) :]]
    declared: dict[str | None, Policy] = {None: Policy()}
    declared |= {each.handler_id: Policy(*each.policy) for each in functions}
    policies = with_keep(declared, project.keep(variables or {}))
    handlers = tuple(_with_job_defaults(each.handler, policies) for each in candidates)
    return Assembly(handlers, tuple(found), schedules)


def _with_job_defaults(
    handler: HandlerDefinition, policies: Mapping[str | None, Policy]
) -> HandlerDefinition:
    """A command, and a handler that runs its events as jobs, get the policy under None."""
    if handler.queue is None:
        return handler
    policy = policies[None if handler.gets_events else _function_of(handler)]
    return replace(
        handler,
        job_defaults=policy.defaults,
        job_schedules=policy.schedules,
        job_former_address=policy.former_address,
    )


def _schedules(
    config: HooksConfig, files: Sequence[HandlersFile], found: list[LoadProblem]
) -> tuple[DeclaredSchedule, ...]:
    """Collect the schedules. As with handlers, the first of each name wins."""
    kept = {
        schedule.name: LocatedSchedule(schedule, _IN_NODE_FILE) for schedule in config.schedules
    }
    for schedule, location in (each for file in files for each in file.schedules):
        if schedule.name in kept:
            first = kept[schedule.name].location or "the node's configuration file"
            text = f'duplicate schedule name "{schedule.name}"; the first is in {first}'
            found.append(LoadProblem(name=location, text=text))
        else:
            kept[schedule.name] = LocatedSchedule(schedule, location)
    return tuple(each.schedule for each in kept.values())


def _with_path(config: HooksConfig, problem: LoadProblem) -> LoadProblem:
    """Attach the configuration key that caused the failed import."""
    name = problem.name
    path: Path = ("hooks",)
    if name in config.modules:
        path = ("hooks", "modules", name)
    elif config.directory and name.startswith(config.directory):
        path = ("hooks", "directory", PurePath(name).name)
    elif name.startswith(ENTRY_POINT):
        path = ("hooks", "entry_points", name.removeprefix(ENTRY_POINT))
    return replace(problem, path=path)


def _candidate_problem(
    candidate: Candidate, text: str, suggestion: str | None = None, key: str = ""
) -> LoadProblem:
    handler, path = candidate.handler, candidate.path
    return LoadProblem(
        name=handler.name,
        text=text,
        location=candidate.location,
        required=handler.required,
        handler=handler,
        path=(*path, key) if path and key else path,
        suggestion=suggestion,
    )


def _function_of(handler: HandlerDefinition) -> str | None:
    settings = handler.settings
    return settings.handler_id if isinstance(settings, PythonSettings) else None


def _with_origin(candidate: Candidate, functions: Mapping[str, RegisteredFunction]) -> Candidate:
    """Record where a handler is defined, so that another of its name cannot get its events."""
    function = functions.get(_function_of(candidate.handler) or "")
    location = candidate.location if function is None else function.where
    handler = replace(
        candidate.handler,
        defined_in=PurePath(location.partition(":")[0]).name or "the node's configuration file",
        has_namesake=function is not None and function.has_namesake,
    )
    return candidate._replace(handler=handler)


def _drop_without_function(
    candidates: Sequence[Candidate],
    functions: Sequence[RegisteredFunction],
    found: list[LoadProblem],
) -> list[Candidate]:
    identifiers = [function.handler_id for function in functions]
    groups = [each.handler_id for each in functions if hook_groups.is_group(each.options)]
    kept: list[Candidate] = []
    for candidate in candidates:
        wanted = _function_of(candidate.handler)
        if wanted is not None and wanted not in identifiers:
            text = f'no loaded module registers a function "{wanted}"'
            suggestion = closest(wanted, identifiers)
            missing = _candidate_problem(candidate, text, suggestion, "handler_id")
            found.append(replace(missing, may_be_elsewhere=True))
        elif wanted in groups:
            text = f'"{wanted}" is a HookGroup, which has its options in the code'
            found.append(_candidate_problem(candidate, text, key="handler_id"))
        else:
            kept.append(candidate)
    return kept


def _unknown_options(function: RegisteredFunction) -> list[LoadProblem]:
    """Report unknown @hook options, even if a table defines the handler."""
    return [
        _decorator_problem(
            function, f"{key}: @hook has no such option", closest(key, DECORATOR_KEYS)
        )
        for key in function.options
        if key not in (*DECORATOR_KEYS, hook_groups.FUNCTIONS)
    ]


def _parse_decorated(
    function: RegisteredFunction, found: list[LoadProblem], limits: HookLimits
) -> list[Candidate]:
    """Parse the handler that a decorator defines."""
    name = function.handler_id
    if function.pattern is None and not function.options.keys() & {"pattern", "queue", "functions"}:
        text = "has no pattern, and no [[hooks.handlers]] names it"
        found.append(replace(_decorator_problem(function, text), may_be_elsewhere=True))
        return []
    table = {
        "name": name,
        **({} if function.pattern is None else {"pattern": function.pattern}),
        "type": HandlerType.IN_PROCESS.value,
        "handler_id": name,
        **function.options,
    }
    at = _path_of(function)
    is_group = hook_groups.is_group(table)
    handler, problems = parse_handler(table, at, limits, is_decorated=True, is_group=is_group)
    for problem in problems:
        key = ".".join(str(part) for part in problem.path[len(at) :])
        found.append(_decorator_problem(function, f"{key}: {problem.message}", problem.suggestion))
    return [] if handler is None else [Candidate(handler, function.where, at)]


def _decorator_problem(
    function: RegisteredFunction, text: str, suggestion: str | None = None
) -> LoadProblem:
    return LoadProblem(
        name=function.handler_id,
        text=text,
        location=function.where,
        required=function.options.get("required") is True,
        path=_path_of(function),
        suggestion=suggestion,
    )


def _path_of(function: RegisteredFunction) -> Path:
    return ("hooks", "modules", function.where)


def _drop_refused(
    candidates: Sequence[Candidate],
    refusal_of: Callable[[HandlerDefinition], str | None],
    found: list[LoadProblem],
) -> list[Candidate]:
    kept: list[Candidate] = []
    for candidate in candidates:
        if refusal := refusal_of(candidate.handler):
            found.append(_candidate_problem(candidate, refusal))
        else:
            kept.append(candidate)
    return kept


def _forbidden_command(config: HooksConfig, handler: HandlerDefinition) -> str | None:
    """Return why this node may not run a handler's commands; another node may."""
    settings = handler.settings
    commands = settings.commands() if isinstance(settings, FileSettings | ShellSettings) else []
    return next(filter(None, map(config.shell.refusal, commands)), None)


def _drop_duplicates(
    candidates: Sequence[Candidate], found: list[LoadProblem], limits: HookLimits
) -> list[Candidate]:
    """Drop duplicate names and handlers above the limit.

    Two handlers with one name would share a cursor, and each would get half of the events.
    """
    kept: dict[str, Candidate] = {}
    for candidate in candidates:
        name = candidate.handler.name
        if name in kept:
            first = kept[name].location
            where = f"; the first is in {first}" if first else ""
            text = f'duplicate handler name "{name}"{where}'
            kept[name] = kept[name]._replace(handler=replace(kept[name].handler, has_namesake=True))
            # Drop `handler`: the name belongs to the first handler.
            found.append(replace(_candidate_problem(candidate, text, key="name"), handler=None))
        elif len(kept) == limits.handlers_max:
            text = f"too many handlers; the limit is {limits.handlers_max}"
            found.append(_candidate_problem(candidate, text))
        else:
            kept[name] = candidate
    return list(kept.values())


def _drop_stuck(candidates: Sequence[Candidate], found: list[LoadProblem]) -> list[Candidate]:
    """Drop handlers that wait for an unknown handler or in a cycle.

    Unknown names are not checked if anything failed to load, because that source may define them.
    """
    handlers = [candidate.handler for candidate in candidates]
    wrong: dict[str, tuple[str, str | None]] = {}
    cycles = cycles_of_after(handlers)
    if not found:
        names = [handler.name for handler in handlers]
        wrong |= unknown_after(handlers, names)
    for cycle in cycles:
        for name in cycle:
            wrong[name] = (describe_cycle(cycle), None)
    for candidate in candidates:
        if reason := wrong.get(candidate.handler.name):
            text, suggestion = reason
            problem = _candidate_problem(candidate, text, suggestion, "after")
            in_cycle = any(problem.name in cycle for cycle in cycles)
            found.append(replace(problem, may_be_elsewhere=not in_cycle))
    return [candidate for candidate in candidates if candidate.handler.name not in wrong]
