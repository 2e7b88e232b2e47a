"""Parse the `[hooks]` section and report all of its problems at once.

Each problem has the path of its key; the caller that read the file adds the line. Pure code, no
I/O.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from hooks.conditions.schema import schema_problem
from hooks.configuration.assembly import as_problem, assemble
from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.relations import cycles_of_after, describe_cycle, unknown_after
from hooks.configuration.sections import HooksConfig
from hooks.configuration.tables import ConfigKey, TableReader, keys_of
from hooks.configuration.terms import Path, Problem
from hooks.limits import DEFAULT_LIMITS, HookLimits
from tremula.runtime.loading.registry import RegisteredFunction

SECTION_KEYS: Final[Mapping[str, ConfigKey]] = {
    "veto" if name == "vetoes" else name: key for name, key in keys_of(HooksConfig).items()
}


def parse_hooks(
    table: Mapping[str, object],
    path: Path = ("hooks",),
    limits: HookLimits = DEFAULT_LIMITS,
    *,
    compiles_slow_schemas: bool = True,
) -> tuple[HooksConfig | None, list[Problem]]:
    """Return the validated `[hooks]` section, or None and all of its problems.

    Compiling a schema can take seconds, during which no other thread runs.
    """
    reader = TableReader(table, SECTION_KEYS, path, limits)
    if reader.problems:
        return None, reader.problems
    config = HooksConfig(vetoes=reader.values.pop("veto", ()), **reader.values)
    problems = list(_find_stuck_handlers(config, path))
    for index, veto in enumerate(config.vetoes if compiles_slow_schemas else ()):
        if veto.rule.schema and (problem := schema_problem(veto.rule.schema)):
            problems.append(Problem((*path, "veto", index, "schema"), problem))
    return (None, problems) if problems else (config, [])


def with_registered(
    config: HooksConfig,
    functions: Sequence[RegisteredFunction],
    limits: HookLimits = DEFAULT_LIMITS,
) -> tuple[list[HandlerDefinition], list[Problem]]:
    """Call `assemble`, for callers that treat every load problem as a configuration error."""
    assembly = assemble(config, functions, limits=limits)
    return list(assembly.handlers), [as_problem(problem) for problem in assembly.problems]


def _find_stuck_handlers(config: HooksConfig, path: Path) -> Iterator[Problem]:
    """Report handlers that would never run because of `publish_topics` or `after`."""
    for handler in config.handlers:
        if message := config.routing_problem(handler):
            yield Problem((*path, "publish_topics"), message)
    indexes = {handler.name: index for index, handler in enumerate(config.handlers)}
    if not config.has_code_sources:  # otherwise the missing handler may be defined elsewhere
        for name, problem in unknown_after(config.handlers, list(indexes)).items():
            yield Problem((*path, "handlers", indexes[name], "after"), *problem)
    for cycle in cycles_of_after(config.handlers):
        yield Problem((*path, "handlers", indexes[cycle[0]], "after"), describe_cycle(cycle))
