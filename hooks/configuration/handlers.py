"""Parse one handler from a table or from the options of a decorator. Pure code, no I/O."""

from collections.abc import Mapping
from typing import Final

from hooks.configuration import hook_groups
from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.keys import KEYS
from hooks.configuration.relations import add_defaults, check_combinations
from hooks.configuration.tables import TableArray, TableReader
from hooks.configuration.terms import Path, Problem
from hooks.limits import DEFAULT_LIMITS, HookLimits
from tremula.events.topics import Pattern, compiled, join_patterns
from tremula.jobs.routes import Routes
from tremula.runtime.api.hook_options import IN_WORKER

# Some handlers derive their pattern from other keys, so it is checked after the defaults are added.
_KEYS: Final = {**KEYS, "pattern": KEYS["pattern"]._replace(default=None)}
_GROUP_KEYS: Final = {
    hook_groups.FUNCTIONS: _KEYS["pattern"]._replace(parser=hook_groups.functions),
    "renamed_from": _KEYS["renamed_from"]._replace(parser=hook_groups.renamed_from),
}
# With any of these, the hook itself, its jobs or the cluster decide when an event is given up.
_OWN_RETRY_KEYS: Final = frozenset(("retry_count", "retry_for_ms", "on_failure", "keys"))
_NO_OVERLAP: Final = (
    'requires a job function, or a function or command with scope = "cluster" and several'
    ' partitions, and without keys, batches, debounce, throttle or execution_mode = "job"'
)


def parse_handler(
    table: Mapping[str, object],
    path: Path = (),
    limits: HookLimits = DEFAULT_LIMITS,
    *,
    is_decorated: bool = False,
    is_group: bool = False,
    is_protocol: bool = False,
) -> tuple[HandlerDefinition | None, list[Problem]]:
    """Return the handler that a table defines, or None and all of its problems.

    With `is_decorated`, the table has the options of `@hook`. With `is_group`, it describes a
    `HookGroup`: one handler with several functions, each for its own pattern. For `is_protocol`,
    see `TableReader`.
    """
    # Types may declare the same key differently, as `template` is.
    own = [kind.settings.declared_keys() for kind in HandlerType if kind == table.get("type")]
    keys = {**_KEYS, **own[0]} if own else _KEYS
    keys = keys | _GROUP_KEYS if is_group else keys
    reader = TableReader(table, keys, path, limits, is_protocol=is_protocol)
    values = reader.values
    add_defaults(values)
    if is_group:
        hook_groups.check(reader)
    elif not (table.keys() & {"pattern", "keys"} or "pattern" in values):
        reader.problem("pattern", "is required")
    check_combinations(reader)
    if reader.problems:
        return None, reader.problems
    kind: HandlerType = values["type"]
    # The keys of the handler's type go into `settings`, and the rest into the definition.
    settings = {key: values.pop(key) for key in kind.settings.declared_keys() if key in values}
    if is_group:
        values["pattern"] = join_patterns(pattern for pattern, _ in values["functions"])
        values["functions"] = Routes(values["functions"])
    values |= {"pattern": compiled(values["pattern"]), "settings": kind.settings(**settings)}
    if "job" in values:
        values["job"] = Pattern(values["job"])
    # A name with the prefix IN_WORKER is the hook of a worker. Store it without the prefix.
    if after := values.get("after"):
        values["after"] = tuple(name.removeprefix(IN_WORKER) for name in after)
        values["after_workers"] = tuple(name for name in values["after"] if name not in after)
    if is_decorated and "queue" not in values:
        values["holds_keys"] = _OWN_RETRY_KEYS.isdisjoint(reader.table)
    values["is_webhook"] = kind is HandlerType.WEBHOOK
    handler = HandlerDefinition(**values, has_own_concurrency="concurrency" in table)
    if handler.overlap and handler.gets_events and not handler.hands_over_keys:
        reader.problem("overlap", _NO_OVERLAP)
        return None, reader.problems
    return handler, []


HANDLERS: Final = TableArray(
    "[[hooks.handlers]]", KEYS, parse_handler, lambda limits: limits.handlers_max
)
