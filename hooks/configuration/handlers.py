"""Parse one handler from a table or from the options of a decorator. Pure code, no I/O."""

from collections.abc import Mapping
from typing import Final

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.keys import KEYS
from hooks.configuration.relations import add_defaults, check_combinations
from hooks.configuration.tables import TableArray, TableReader
from hooks.configuration.terms import Path, Problem
from hooks.limits import DEFAULT_LIMITS, HookLimits
from tremula.events.topics import Pattern
from tremula.runtime.api.hook_options import IN_WORKER

# Some handlers derive their pattern from other keys, so it is checked after the defaults are added.
_KEYS: Final = {**KEYS, "pattern": KEYS["pattern"]._replace(default=None)}


def parse_handler(
    table: Mapping[str, object], path: Path = (), limits: HookLimits = DEFAULT_LIMITS
) -> tuple[HandlerDefinition | None, list[Problem]]:
    """Return the handler that a table defines, or None and all of its problems."""
    # Types may declare the same key differently, as `template` is.
    own = [kind.settings.declared_keys() for kind in HandlerType if kind == table.get("type")]
    reader = TableReader(table, {**_KEYS, **own[0]} if own else _KEYS, path, limits)
    values = reader.values
    add_defaults(values)
    if not (table.keys() & {"pattern", "keys"} or "pattern" in values):
        reader.problem("pattern", "is required")
    check_combinations(reader)
    if reader.problems:
        return None, reader.problems
    kind: HandlerType = values["type"]
    settings = {key: values.pop(key) for key in kind.settings.declared_keys() if key in values}
    values |= {"pattern": Pattern(values["pattern"]), "settings": kind.settings(**settings)}
    if "job" in values:
        values["job"] = Pattern(values["job"])
    if after := values.get("after"):
        values["after"] = tuple(name.removeprefix(IN_WORKER) for name in after)
        values["after_workers"] = tuple(name for name in values["after"] if name not in after)
    return HandlerDefinition(**values), []


HANDLERS: Final = TableArray(
    "[[hooks.handlers]]", KEYS, parse_handler, lambda limits: limits.handlers_max
)
