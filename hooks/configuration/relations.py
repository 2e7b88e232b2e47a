"""Defaults and checks that involve several keys of a handler, or several handlers.

A key that would have no effect is an error; nothing is accepted and then ignored. Pure code, no
I/O.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from hooks.configuration import job_settings as job_config
from hooks.configuration import key_hooks
from hooks.configuration.backoff_settings import BackoffSettings, check_backoff
from hooks.configuration.definition import HandlerDefinition, HandlerType, former_names
from hooks.configuration.tables import TableReader, keys_of, written_names
from hooks.configuration.terms import OrderBy, Scope
from hooks.configuration.type_settings import has_one_partition
from tremula.events.catalogue import HOOK_TOPIC_PREFIX
from tremula.events.topics import closest
from tremula.runtime.api.hook_options import IN_WORKER

_COMMON_KEYS: Final = keys_of(HandlerDefinition)
_TYPES_BY_KEY: Final = {
    key: [kind for kind in HandlerType if key in kind.settings.declared_keys()]
    for declaring in HandlerType
    for key in declaring.settings.declared_keys()
    if key not in _COMMON_KEYS
}
_FUNCTION_KEYS: Final = {**_COMMON_KEYS, **keys_of(BackoffSettings)}
DECORATOR_KEYS: Final = tuple(key for key in written_names(_FUNCTION_KEYS) if key != "type")
"""The handler keys that `@hook` accepts as options."""
DECLARATION_KEYS: Final = frozenset({*DECORATOR_KEYS, *_FUNCTION_KEYS} - {"type"})
"""The keys that a worker may send. The protocol also has the names of the fields."""


def add_defaults(values: dict[str, Any]) -> None:
    """Add the defaults that depend on other keys."""
    if _is_on_keys(values):
        key_hooks.add_defaults(values)
    if kind := values.get("type"):
        kind.settings.add_defaults(values)
    if has_one_partition(values):
        values.setdefault("partitions", 1)
    job_config.add_defaults(values)


def check_combinations(reader: TableReader) -> None:
    """Report keys that contradict each other. Call `add_defaults` first."""
    values = reader.values
    if kind := values.get("type"):
        _check_type_keys(reader, kind)
        kind.settings.check(reader)
        job_config.check(reader, kind.settings.declared_keys())
    if _is_on_keys(reader.table):
        key_hooks.check(reader)
    elif values.get("on_reset"):
        reader.problem("on_reset", "only a hook on keys can have it")
    elif "retry_for_ms" in reader.table and "retry_count" in reader.table:
        reader.problem("retry_for_ms", "cannot be combined with max_attempts")
    _check_placement(reader)
    _check_shaping(reader)
    check_backoff(reader)
    if values.get("report_executions") and str(values.get("pattern")).startswith(HOOK_TOPIC_PREFIX):
        reader.problem("report_executions", f"has no effect for events below {HOOK_TOPIC_PREFIX}")
    if values.get("name") in values.get("after", ()):
        reader.problem("after", "a handler cannot wait for itself")
    if values.get("name") in former_names(values.get("renamed_from")):
        reader.problem("renamed_from", "expected the previous name, not the handler's own")


def _is_on_keys(table: Mapping[str, object]) -> bool:
    """Return whether a handler follows a key prefix. For `forward`, `keys` has another meaning."""
    return "keys" in table and table.get("type") != HandlerType.FORWARD


def _check_type_keys(reader: TableReader, kind: HandlerType) -> None:
    if kind.settings.required_key not in reader.table:
        reader.problem(kind.settings.required_key, f'is required for type = "{kind}"')
    for key, kinds in _TYPES_BY_KEY.items():
        if key in reader.table and kind not in kinds:
            reader.problem(key, "requires type = " + " or ".join(f'"{each}"' for each in kinds))


def _check_placement(reader: TableReader) -> None:
    table, values = reader.table, reader.values
    by_selector = values.get("scope") is Scope.SELECTOR
    if by_selector and "selector" not in table:
        reader.problem("selector", 'is required for scope = "selector"')
    is_scope_valid = "scope" in values or "scope" not in table
    if "selector" in table and is_scope_valid and not by_selector:
        reader.problem("selector", 'requires scope = "selector"')
    if values.get("order_by") is OrderBy.HANDLER:
        for key in ("partitions", "concurrency"):
            if values.get(key, 1) != 1:
                reader.problem(key, 'must be 1: order_by = "handler" runs events one at a time')


def _check_shaping(reader: TableReader) -> None:
    table, values = reader.table, reader.values
    debounce, throttle = values.get("debounce_ms", 0), values.get("throttle_ms", 0)
    if debounce and throttle:
        reader.problem("throttle_ms", "cannot be combined with debounce")
    if values.get("batch_max", 1) > 1:
        for key in ("debounce_ms", "throttle_ms"):
            if table.get(key) and values.get(key):
                reader.problem(key, "cannot be combined with batch_max: it keeps only one event")
    elif table.get("batch_wait_ms") and "batch_wait_ms" in values:
        reader.problem("batch_wait_ms", "has no effect unless batch_max is above 1")
    longest = values.get("debounce_ms_max", 0)
    if longest and not debounce:
        reader.problem("debounce_ms_max", "has no effect without debounce")
    elif longest and longest < debounce:
        reader.problem("debounce_ms_max", f"must not be below debounce ({debounce} ms)")
    if "breaker_open_ms" in table and not values.get("breaker_failures"):
        reader.problem("breaker_open_ms", "has no effect without breaker_failures")


def unknown_after(
    handlers: Iterable[HandlerDefinition], names: Sequence[str]
) -> dict[str, tuple[str, str | None]]:
    """Return a message and a suggestion for each handler whose `after` names an unknown handler."""
    problems: dict[str, tuple[str, str | None]] = {}
    for handler in handlers:
        for name in handler.after:
            if name not in names and name not in handler.after_workers:
                others = [other for other in names if other != handler.name]
                message = f'there is no handler "{name}" to wait for'
                suggestion = closest(name, others)
                if suggestion is None:
                    message += f'; if it runs in a worker, write "{IN_WORKER}{name}"'
                problems.setdefault(handler.name, (message, suggestion))
    return problems


def cycles_of_after(handlers: Iterable[HandlerDefinition]) -> list[tuple[str, ...]]:
    """Find handlers that wait for each other, so that none would ever start. Each cycle starts with
    the handler that was defined first."""
    waits = {handler.name: handler.after for handler in handlers}
    done: set[str] = set()
    cycles: list[tuple[str, ...]] = []
    for first in waits:
        # A depth-first search. `trail` is the current path, and `branches` has the names that are
        # left to visit at each depth.
        trail: list[str] = []
        branches = [iter((first,))]
        while branches:
            name = next(branches[-1], None)
            if name is None:
                branches.pop()
                if trail:
                    done.add(trail.pop())
            elif name in trail:
                cycles.append(tuple(trail[trail.index(name) :]))
            elif name in waits and name not in done:
                trail.append(name)
                branches.append(iter(waits[name]))
    return cycles


def describe_cycle(cycle: Sequence[str]) -> str:
    """Return the message for a result of `cycles_of_after`."""
    return f"would never start: {' after '.join((*cycle, cycle[0]))}"
