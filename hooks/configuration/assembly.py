"""The handlers that a node runs: those of its file, of the directory and of its Python code,
without those that cannot be loaded. Deciding code: it is given what was found on disk.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import PurePath
from typing import Final, NamedTuple

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.handlers import parse_handler
from hooks.configuration.python_settings import PythonSettings
from hooks.configuration.relations import (
    DECORATOR_KEYS,
    cycles_of_after,
    describe_cycle,
    unknown_after,
)
from hooks.configuration.sections import (
    ENTRY_POINT,
    HooksConfig,
    LoadProblem,
    RegisteredFunction,
)
from hooks.configuration.shell_settings import ShellSettings
from hooks.configuration.tables import resolve_paths
from hooks.configuration.terms import Path, Problem
from hooks.limits import DEFAULT_LIMITS, HookLimits
from hooks.schedules.config import SCHEDULES, DeclaredSchedule
from pubsub.topics import closest

_FILE_KEYS: Final = ("handlers", "hooks", "schedules")

Locate = Callable[[Path], str]
"""Where in its file a key stands: FILE:LINE."""


class Candidate(NamedTuple):
    """A handler that may be run, and where it is defined."""

    handler: HandlerDefinition
    place: str
    path: Path = ()  # in the node's own file


class PlacedSchedule(NamedTuple):
    """A schedule, and where it stands."""

    schedule: DeclaredSchedule
    place: str


class HandlersFile(NamedTuple):
    """A *.toml file of the directory."""

    path: str
    handlers: tuple[Candidate, ...] = ()
    problems: tuple[LoadProblem, ...] = ()
    schedules: tuple[PlacedSchedule, ...] = ()


class Assembly(NamedTuple):
    """The handlers that this node can run, what it cannot, and the schedules that it declares."""

    handlers: tuple[HandlerDefinition, ...]
    problems: tuple[LoadProblem, ...]
    schedules: tuple[DeclaredSchedule, ...] = ()

    @property
    def fatal(self) -> tuple[LoadProblem, ...]:
        """Why the node must not start; empty when it may."""
        return tuple(problem for problem in self.problems if problem.required)


def as_problem(problem: LoadProblem) -> Problem:
    """The problem with a path in the node's own file, for those who show its lines."""
    if problem.path:
        return Problem(problem.path, problem.text, problem.suggestion)
    return Problem(
        ("hooks",), f"{problem.place or problem.name}: {problem.text}", problem.suggestion
    )


def at_folder(handler: HandlerDefinition, folder: str) -> HandlerDefinition:
    """The handler with its relative paths counted from `folder`, that of the file it stands in."""
    settings = handler.settings
    return replace(handler, settings=settings and resolve_paths(settings, folder))


def handlers_file(
    path: str, table: Mapping[str, object], locate: Locate, limits: HookLimits = DEFAULT_LIMITS
) -> HandlersFile:
    """What one file has: `[[handlers]]` and `[[schedules]]`, or `[[hooks.handlers]]` and
    `[[hooks.schedules]]`. The only handler of a file may go without a name: it is called like the
    file."""
    problems = [
        _file_problem(path, locate, Problem((key,), "unknown key", closest(key, _FILE_KEYS)))
        for key in table
        if key not in _FILE_KEYS
    ]
    section = table.get("hooks", {})
    if not isinstance(section, Mapping):
        problems.append(_file_problem(path, locate, Problem(("hooks",), "expected a table")))
        section = {}
    for key in section:
        if key not in ("handlers", "schedules"):
            wrong = Problem(("hooks", key), "is only valid in the node's configuration file", None)
            problems.append(_file_problem(path, locate, wrong))
    handlers: list[Candidate] = []
    stem = PurePath(path).stem
    for at, tables in ((("handlers",), table), (("hooks", "handlers"), section)):
        rows = tables.get("handlers", [])
        if not isinstance(rows, list | tuple):
            wrong = Problem(at, "expected an array of tables: [[handlers]]")
            problems.append(_file_problem(path, locate, wrong))
            continue
        for number, row in enumerate(rows):
            where = (*at, number)
            if isinstance(row, Mapping) and "name" not in row and len(rows) == 1:
                row = {"name": stem, **row}
            candidate, found = _handler_of_file(path, row, where, locate, limits)
            handlers += candidate
            problems += found
    schedules: list[PlacedSchedule] = []
    for at, tables in ((("schedules",), table), (("hooks", "schedules"), section)):
        declared, wrong_ones = SCHEDULES.parse(tables.get("schedules", ()), at, limits)
        schedules += [PlacedSchedule(each, locate((*at, each.number))) for each in declared]
        problems += [_file_problem(path, locate, each) for each in wrong_ones]
    if not handlers and not schedules and not problems:
        problems.append(LoadProblem(name=path, text="has no [[handlers]] and no [[schedules]]"))
    return HandlersFile(path, tuple(handlers), tuple(problems), tuple(schedules))


def _handler_of_file(
    path: str, row: object, at: Path, locate: Locate, limits: HookLimits
) -> tuple[list[Candidate], list[LoadProblem]]:
    if not isinstance(row, Mapping):
        return [], [_file_problem(path, locate, Problem(at, "expected a table"))]
    handler, problems = parse_handler(row, at, limits)
    if handler is None:
        name, required = str(row.get("name", path)), row.get("required") is True
        return [], [
            replace(_file_problem(path, locate, each, len(at)), name=name, required=required)
            for each in problems
        ]
    return [Candidate(at_folder(handler, str(PurePath(path).parent)), locate(at))], []


def _file_problem(path: str, locate: Locate, problem: Problem, known: int = 0) -> LoadProblem:
    key = ".".join(str(part) for part in problem.path[known:])
    text = f"{key}: {problem.message}" if key else problem.message
    return LoadProblem(
        name=path, text=text, place=locate(problem.path), suggestion=problem.suggestion
    )


def assemble(
    config: HooksConfig,
    functions: Sequence[RegisteredFunction],
    files: Sequence[HandlersFile] = (),
    problems: Sequence[LoadProblem] = (),
    limits: HookLimits = DEFAULT_LIMITS,
) -> Assembly:
    """Put together what was found; `problems` are those of the directory and of the Python code.

    A function that a `[[handlers]]` table names is defined by that table alone. Of two handlers of
    one name the first stays: that of the node's file, then those of the directory by the names of
    their files, then those of the code in the order of its modules.
    """
    found = [_with_path(config, problem) for problem in problems]
    candidates = [
        Candidate(handler, "", ("hooks", "handlers", number))
        for number, handler in enumerate(config.handlers)
    ]
    for file in files:
        candidates += file.handlers
        found += file.problems
    named = {_function_of(candidate.handler) for candidate in candidates}
    vetoes = [
        Candidate(veto.code, "", ("hooks", "veto", number))
        for number, veto in enumerate(config.vetoes)
        if veto.code is not None
    ]
    named |= {_function_of(veto.handler) for veto in vetoes}
    without_code: list[LoadProblem] = []
    _allowed(config, _with_function(vetoes, functions, without_code), without_code)
    # the handler of such a problem would be registered as one
    found += [replace(problem, handler=None) for problem in without_code]
    candidates = _with_function(candidates, functions, found)
    for function in functions:
        wrong = _unknown_options(function)
        found += wrong
        if function.handler_id not in named and not wrong:
            candidates += _decorated(function, found, limits)
    candidates = _routable(config, candidates, found)
    candidates = _allowed(config, candidates, found)
    candidates = _single(candidates, found, limits)
    candidates = _ordered(candidates, found)
    schedules = _schedules(config, files, found)
    if config.required:
        found = [replace(problem, required=True) for problem in found]
    elif any(problem.required and problem.elsewhere for problem in found):
        # The missing part may be in what did not load: that is why the node does not start, too.
        unread = [replace(problem, required=True) for problem in found[: len(problems)]]
        found = [*unread, *found[len(problems) :]]
    handlers = tuple(candidate.handler for candidate in candidates)
    return Assembly(handlers, tuple(found), schedules)


def _schedules(
    config: HooksConfig, files: Sequence[HandlersFile], found: list[LoadProblem]
) -> tuple[DeclaredSchedule, ...]:
    """Each name once: the first stays, as with handlers."""
    kept = {schedule.name: PlacedSchedule(schedule, "") for schedule in config.schedules}
    for schedule, place in (each for file in files for each in file.schedules):
        if schedule.name in kept:
            first = kept[schedule.name].place or "the node's configuration file"
            text = f'duplicate schedule name "{schedule.name}"; the first is in {first}'
            found.append(LoadProblem(name=place, text=text))
        else:
            kept[schedule.name] = PlacedSchedule(schedule, place)
    return tuple(each.schedule for each in kept.values())


def _with_path(config: HooksConfig, problem: LoadProblem) -> LoadProblem:
    """A problem of the code with the key of the node's file that led to it."""
    name = problem.name
    path: Path = ("hooks",)
    if name in config.modules:
        path = ("hooks", "modules", name)
    elif config.directory and name.startswith(config.directory):
        path = ("hooks", "directory", PurePath(name).name)
    elif name.startswith(ENTRY_POINT):
        path = ("hooks", "entry_points", name.removeprefix(ENTRY_POINT))
    return replace(problem, path=path)


def _left_out(
    candidate: Candidate, text: str, suggestion: str | None = None, key: str = ""
) -> LoadProblem:
    handler, path = candidate.handler, candidate.path
    return LoadProblem(
        name=handler.name,
        text=text,
        place=candidate.place,
        required=handler.required,
        handler=handler,
        path=(*path, key) if path and key else path,
        suggestion=suggestion,
    )


def _function_of(handler: HandlerDefinition) -> str | None:
    settings = handler.settings
    return settings.handler_id if isinstance(settings, PythonSettings) else None


def _with_function(
    candidates: Sequence[Candidate],
    functions: Sequence[RegisteredFunction],
    found: list[LoadProblem],
) -> list[Candidate]:
    identifiers = [function.handler_id for function in functions]
    kept: list[Candidate] = []
    for candidate in candidates:
        wanted = _function_of(candidate.handler)
        if wanted is not None and wanted not in identifiers:
            text = f'no loaded module registers a function "{wanted}"'
            meant = closest(wanted, identifiers)
            missing = _left_out(candidate, text, meant, "handler_id")
            found.append(replace(missing, elsewhere=True))
        else:
            kept.append(candidate)
    return kept


def _unknown_options(function: RegisteredFunction) -> list[LoadProblem]:
    """What @hook was given and does not know: wrong also where a table defines the handler."""
    return [
        _of_decorator(function, f"{key}: @hook has no such option", closest(key, DECORATOR_KEYS))
        for key in function.options
        if key not in DECORATOR_KEYS
    ]


def _decorated(
    function: RegisteredFunction, found: list[LoadProblem], limits: HookLimits
) -> list[Candidate]:
    """The handler that a decorator defines."""
    name = function.handler_id
    if function.pattern is None and not function.options.keys() & {"pattern", "queue"}:
        text = "has no pattern, and no [[hooks.handlers]] names it"
        found.append(replace(_of_decorator(function, text), elsewhere=True))
        return []
    table = {
        "name": name,
        **({} if function.pattern is None else {"pattern": function.pattern}),
        "type": HandlerType.IN_PROCESS.value,
        "handler_id": name,
        **function.options,
    }
    at = _path_of(function)
    handler, problems = parse_handler(table, at, limits)
    for problem in problems:
        key = ".".join(str(part) for part in problem.path[len(at) :])
        found.append(_of_decorator(function, f"{key}: {problem.message}", problem.suggestion))
    return [] if handler is None else [Candidate(handler, function.where, at)]


def _of_decorator(
    function: RegisteredFunction, text: str, suggestion: str | None = None
) -> LoadProblem:
    return LoadProblem(
        name=function.handler_id,
        text=text,
        place=function.where,
        required=function.options.get("required") is True,
        path=_path_of(function),
        suggestion=suggestion,
    )


def _path_of(function: RegisteredFunction) -> Path:
    return ("hooks", "modules", function.where)


def _routable(
    config: HooksConfig, candidates: Sequence[Candidate], found: list[LoadProblem]
) -> list[Candidate]:
    kept: list[Candidate] = []
    for candidate in candidates:
        if message := config.routing_problem(candidate.handler):
            found.append(_left_out(candidate, message))
        else:
            kept.append(candidate)
    return kept


def _allowed(
    config: HooksConfig, candidates: Sequence[Candidate], found: list[LoadProblem]
) -> list[Candidate]:
    """Leave out the commands that this node may not run; another node may."""
    kept: list[Candidate] = []
    for candidate in candidates:
        settings = candidate.handler.settings
        if isinstance(settings, ShellSettings) and (refusal := config.shell.refusal(settings)):
            found.append(_left_out(candidate, refusal))
        else:
            kept.append(candidate)
    return kept


def _single(
    candidates: Sequence[Candidate], found: list[LoadProblem], limits: HookLimits
) -> list[Candidate]:
    """Each name once, and not too many. Two handlers of one name would share one place in the log,
    and each see half."""
    kept: dict[str, Candidate] = {}
    for candidate in candidates:
        name = candidate.handler.name
        if name in kept:
            first = kept[name].place
            where = f"; the first is in {first}" if first else ""
            text = f'duplicate handler name "{name}"{where}'
            # without `handler`: the name is that of the other one
            found.append(replace(_left_out(candidate, text, key="name"), handler=None))
        elif len(kept) == limits.handlers_max:
            text = f"too many handlers; the limit is {limits.handlers_max}"
            found.append(_left_out(candidate, text))
        else:
            kept[name] = candidate
    return list(kept.values())


def _ordered(candidates: Sequence[Candidate], found: list[LoadProblem]) -> list[Candidate]:
    """Leave out what waits for a handler that does not exist, or in a ring for itself. While
    something else did not load, a name that nobody has may be the name of that."""
    handlers = [candidate.handler for candidate in candidates]
    wrong: dict[str, tuple[str, str | None]] = {}
    rings = cycles_of_after(handlers)
    if not found:
        names = [handler.name for handler in handlers]
        wrong |= unknown_after(handlers, names)
    for ring in rings:
        for name in ring:
            wrong[name] = (describe_cycle(ring), None)
    for candidate in candidates:
        if told := wrong.get(candidate.handler.name):
            text, meant = told
            problem = _left_out(candidate, text, meant, "after")
            in_ring = any(problem.name in ring for ring in rings)
            found.append(replace(problem, elsewhere=not in_ring))
    return [candidate for candidate in candidates if candidate.handler.name not in wrong]
